"""`script/differential`: real routers must do the same with and without their fast paths.

A seed determines a scenario: one TCP or UDP flow between two hosts' containers, its NAT, its opening, stray segments
and closing, and the conditions that it meets, such as routing rules, qdiscs, packet rules and captures. A condition may
come or go under the flow, and the router then has 2 s to follow it. Each variant is compared with a reference that has
neither the flow cache nor direct routing, in:

- what the sockets receive: content, order, copies, sender and endpoint;
- the interface by which a burst leaves, its headers, and what filters and captures see of it;
- conntrack on both hosts after each step, with the timeout to within a lease plus the age of the last exchange;
- which connections of a pool still work after a pause, and 2 s after a rule, a route or the deletion of entries;
- the counters of a rule and of the containers.

Where no condition forbids the cache, the routers' counters must show that it carries the flow. A stray segment is
judged by its effect, and unacknowledged data after 4 s. Only these differences are permitted:

- A rule that only counts may be bypassed if `weave doctor` names it.
- With `on`, conntrack may believe a FIN or RST outside the window of an uncached connection, if `weave doctor` names
  `tcp_be_liberal`. After such a FIN and the server's RST, a reused port gets a new translation.
- With direct routing, outer headers are not compared, filters that expect VXLAN are left out, and a change takes 3 s.
- Sleeve queues fragments separately and coalesces datagrams, so their order is not compared, and the shaper with a
  small bucket is left out.
- Before Linux 6.6, a filter in `clsact` stands in for an `ingress` qdisc on the underlay.

Ten consecutive seeds run together and share a condition of a host, so run all ten if a failure does not recur alone.
A new condition is a row in `conditions`, and changes the scenarios of all seeds.
"""
