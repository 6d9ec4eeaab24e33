"""The table of `weave`'s commands: purpose, operands, options and examples.

A new command or option needs one record here and its function. Parsing, help, usage errors, shell completion and the
manual page follow from this table. Records are plain classes, because importing `dataclasses` or `typing` would slow
down every command.
"""

from collections.abc import Mapping, Sequence

from weave_py.shared.arguments.parser import Option


class CommandOption(Option):
    """An option of a command. If it is given, the command's function gets it as the argument `keyword`.

    That argument is True for a switch, a list of all values if the option is `repeated`, and otherwise the last value.
    `only_with` restricts the option to a subcommand, or to several: "flows, try".
    """

    def __init__(
        self,
        name: str,
        help: str = "",
        value: str = "",
        default_text: str = "",
        *,
        aliases: Sequence[str] = (),
        keyword: str = "",
        repeated: bool = False,
        only_with: str = "",
    ) -> None:
        super().__init__(name, f"with {only_with}: {help}" if only_with else help, value, default_text, aliases)
        self.keyword = keyword or name.lstrip("-").replace("-", "_")
        self.repeated, self.only_with = repeated, only_with


class Command:
    """A command. `function` is `module:function` in weave_py; it gets the operands and returns the exit code.

    The number of operands follows from their synopsis: `[...]` is optional, and `...` repeats. `subcommands` has the
    valid first operands. With `passes_through`, unknown options and surplus operands go to the function unchecked.
    With `reads_stdin`, a single `-` is an operand.
    """

    def __init__(
        self,
        name: str,
        help: str,
        function: str,
        operands: str = "",
        *,
        examples: Sequence[str],
        options: Sequence[CommandOption] = (),
        subcommands: Mapping[str, str] | None = None,
        notes: Sequence[str] = (),
        passes_through: bool = False,
        reads_stdin: bool = False,
    ) -> None:
        self.name, self.help, self.examples, self.notes = name, help, examples, notes
        self.function, self.operands, self.options = function, operands, options
        self.subcommands, self.passes_through, self.reads_stdin = subcommands or {}, passes_through, reads_stdin


_JSON = CommandOption("--json", "print JSON, for programs", keyword="as_json")
_STATE_FILE = "the state file is PREFIXdata.sqlite"
_DB_PREFIX = CommandOption("--db-prefix", _STATE_FILE, "prefix", "the running router's")
_KEYS_OPTIONAL = CommandOption("--keys-optional", "admit peers without a key, while a mesh with a password gets keys")
_FQDN = CommandOption(
    "-h", "the DNS name to register; one without a dot gets the mesh's domain", "fqdn", keyword="fqdn"
)

# fmt: off
_ROUTER = (
    Command(
        "init", "create an encrypted mesh with this host as its first, and start the service",
        "hosts.membership.init:create_mesh", "[--<router flag>=<value> ...]",
        options=(_KEYS_OPTIONAL,),
        examples=("weave init", "weave init --nickname hub --ipalloc-range 10.64.0.0/16"),
        notes=("It stores the flags in /etc/default/weave, and takes over a router of 'weave launch'.",),
        passes_through=True,
    ),
    Command(
        "invite", "print the command with which another host joins", "hosts.membership.invite:invite_host", "<name>",
        options=(
            CommandOption("--via", "where the new host reaches the mesh; repeatable", "peer", "this host's address",
                          repeated=True),
            CommandOption("--expires", "how long the token is valid", "duration", "24h"),
            CommandOption("--uses", "how many hosts may join; several are named NAME-1, NAME-2, ...", "number", "1"),
            CommandOption("--group", "a group for access rules; the group guests is confined; repeatable", "group",
                          keyword="groups", repeated=True),
            CommandOption("--route", "approve a route, which the new host then offers; repeatable", "route",
                          keyword="routes", repeated=True),
        ),
        examples=("weave invite laptop", "weave invite laptop --via hub.example.com", "weave invite edge --uses 50"),
        notes=("Keep the token secret until it is used. It replaces an earlier one of that name.",),
    ),
    Command(
        "join", "join a mesh with a token of 'weave invite', and start the service",
        "hosts.membership.join:join_mesh", "[--<router flag>=<value> ...] <token>",
        options=(
            _KEYS_OPTIONAL,
            CommandOption("--route", "a route to offer; repeatable", "route", keyword="routes", repeated=True),
        ),
        examples=("weave join - < invitation",),
        notes=("With -, it reads standard input. If no link comes up, it leaves the host as it was.",),
        passes_through=True,
    ),
    Command(
        "launch", "start the router in the background and wait until it answers", "cli.launch:launch",
        "[--<router flag>=<value> ...] [<peer> ...]",
        options=(
            CommandOption("--log-file", "the router's log", "file", "/var/log/weave/weaver.log"),
            CommandOption("--replace", "replace the running router, for an upgrade or with other flags"),
            # Unlisted: router flags that `launch` handles itself, and a switch of Weave Net without effect.
            CommandOption("--password", value="text"),
            CommandOption("--http-addr", value="address", keyword="http_address"),
            CommandOption("--no-restart"),
        ),
        examples=("weave launch --password-file /etc/weave/passwords 192.168.1.11 192.168.1.12",),
        notes=("One known peer is enough: the router discovers the others.",),
        passes_through=True,
    ),
    Command(
        "stop", "stop the router; containers keep their addresses, and the kernel keeps forwarding",
        "cli.hand_back:stop",
        options=(
            CommandOption("--hand-back", "prepare state and host for a rollback to Weave Net 2.8", keyword="rollback"),
            CommandOption("--db-prefix", f"with --hand-back: {_STATE_FILE}", "prefix"),
            CommandOption("--keep-policy", "with --hand-back: keep weave-npc's rules, until 'weave npc clear'"),
        ),
        examples=("weave stop",),
    ),
    Command(
        "reset",
        "leave the mesh: give addresses to a peer, stop the router, remove bridge, interfaces, rules and state",
        "cli.reset:reset",
        options=(
            CommandOption("--force", "clean up even if no router runs; then run 'weave rmpeer' on another host"),
            _DB_PREFIX,
        ),
        examples=("weave reset",),
    ),
    Command(
        "hand-back", "convert a stopped router's state for Weave Net 2.8",
        "cli.hand_back:convert_state",
        options=(
            CommandOption("--db-prefix", _STATE_FILE, "prefix", "the configured one, or /var/lib/weave/weave"),
            CommandOption("--schema", "convert to this earlier schema, after a backup; no release needs that", "n",
                          "Weave Net's file"),
        ),
        examples=("weave hand-back",),
    ),
    Command("setup", "check that this host has what the router needs",
        "cli.host:check_host", examples=("weave setup",)),
    Command(
        "setup-systemd", "install the systemd units, their environment file, shell completion and the manual page",
        "cli.setup_systemd:setup_systemd",
        options=(CommandOption("--remove", "stop the service and remove these files, except your settings"),),
        examples=("weave setup-systemd",),
        notes=("It starts nothing, and never overwrites the environment file. Run it again after an upgrade.",),
    ),
    Command(
        "setup-cni", "install the CNI plugin and its configuration on this host", "router.cni.commands:setup_cni",
        options=(
            CommandOption("--replace", "disable configurations of other networks that the runtime would prefer"),
            CommandOption("--restore", "enable those again and remove ours; running containers keep their network"),
        ),
        examples=("weave setup-cni",),
        notes=("WEAVE_CNI_PLUGIN_DIR and WEAVE_CNI_CONF_DIR select other directories.",),
    ),
    Command(
        "setup-podman", "install the network driver weave for podman with netavark",
        "hosts.docker.netavark:setup_podman",
        examples=("weave setup-podman",),
        notes=("podman 4 with CNI needs 'weave setup-cni' instead.",),
    ),
    Command(
        "setup-swarm", "let Docker Swarm services on this host use the mesh", "hosts.docker.commands:setup_swarm",
        options=(CommandOption("--remove", "remove the plugin again"),),
        examples=("weave setup-swarm",),
    ),
    Command(
        "version", "print the version of the router, or of this command if no router runs", "cli.status:show_version",
        examples=("weave version",),
    ),
)
_MESH = (
    Command(
        "connect", "connect to more peers", "cli.peers:connect_peers", "<peer> ...",
        options=(CommandOption("--replace", "forget the peers given before"),),
        examples=("weave connect 192.168.1.13",),
        passes_through=True,
    ),
    Command(
        "forget", "stop connecting to these peers; existing connections stay", "cli.peers:forget_peers", "<peer> ...",
        examples=("weave forget 192.168.1.13",),
        passes_through=True,
    ),
    Command(
        "members", "list the invited hosts with their names, addresses and states",
        "hosts.membership.members.commands:list_members",
        options=(_JSON,),
        examples=("weave members",),
    ),
    Command(
        "access", "show the access rules and which hosts enforce them; apply a file of rules, or ask about it",
        "hosts.access.commands:run_access", "[<subcommand> ...]",
        options=(
            CommandOption("--audit", "drop nothing, and only list what the rules deny", only_with="apply"),
            CommandOption("--force", "go on although some hosts would not enforce the rules", only_with="apply"),
            _JSON,
        ),
        subcommands={
            "apply": "<file>: run the file's tests, and put its rules in force; run it on the host that invited",
            "off": "remove the rules, which allows everything",
            "group": "<host> <group>,... | none: replace a host's groups",
            "explain": "<source> <destination>:<port>[/udp]: name the line that allows a connection",
            "drops": "list the connections that the hosts have denied last",
        },
        examples=("weave access apply rules --audit", "weave access explain laptop db:5432", "weave access"),
        notes=("explain exits with 1 for a denial, and apply if a connected host has not confirmed the rules.",),
        reads_stdin=True,
    ),
    Command(
        "rename", "give a host another name; it keeps its key and its addresses",
        "hosts.membership.members.rename:rename_host", "<name> <new_name>",
        examples=("weave rename desk workstation",),
        notes=("Run it on the host that invited.",),
    ),
    Command(
        "revoke", "expel a host from the mesh, and invalidate its tokens",
        "hosts.membership.revoke:revoke_host", "<name>",
        examples=("weave revoke laptop",),
        notes=("Run it on the host that invited. It exits with 1 until all other hosts have confirmed.",),
    ),
    Command(
        "rmpeer", "take over the addresses of a host that is permanently gone",
        "cli.peers:remove_peers", "<peer_id> ...",
        options=(
            CommandOption("--force", "even if the peer is reachable"),
            CommandOption("--strict", "exit with 1 if a peer had no addresses"),
            _JSON,
        ),
        examples=("weave rmpeer host3",),
        notes=("Run it on one host only.",),
    ),
    Command(
        "password", "rotate the password of the running mesh without losing a connection",
        "router.links.commands:run_subcommand",
        "[<subcommand> ...]",
        options=(
            CommandOption("--file", "the new password is the first line of this file", "file", "a random password",
                          only_with="rotate"),
            CommandOption("--finish", "revoke the old passwords at once if all peers have the new one",
                          only_with="rotate"),
            CommandOption("--force", "disconnect the peers that lack the new password", only_with="finish"),
            _JSON,
        ),
        subcommands={
            "status": "show which peers have the newest password, and whether the old ones can be revoked",
            "rotate": "use a new password and send it to all peers; the old ones stay valid",
            "give": "<peer_id> ...: send the newest password to peers that joined later",
            "finish": "revoke all passwords but the newest",
            "show": "print the newest password, for the configuration of hosts",
        },
        examples=("weave password rotate", "weave password finish"),
        notes=("Exits with 1 while a peer lacks the newest password.",),
    ),
    Command(
        "prime", "wait until the router can allocate addresses", "cli.peers:await_ring",
        options=(CommandOption("--force", "wait for no other host: found a new address ring, or use a restored one"),),
        examples=("weave prime",),
        notes=("If another host still has the ring, --force can give its addresses to a second holder.",),
    ),
    Command(
        "rejoin", "discard this host's unused address ring and adopt that of its peers", "cli.peers:rejoin_ring",
        examples=("weave rejoin",),
    ),
    Command(
        "confirm-move", "confirm that this machine replaces the one whose state it has", "cli.peers:confirm_move",
        examples=("weave confirm-move",),
        notes=("The other machine must never start with that state again.",),
    ),
)
_CONTAINERS = (
    Command(
        "attach", "connect a container to the mesh and print its addresses", "router.containers.commands:attach",
        "[<addr> ...] <target>",
        options=(
            CommandOption("--without-dns", "do not register the container's host name"),
            CommandOption("--rewrite-hosts", "write name and addresses into the container's /etc/hosts"),
            CommandOption("--add-host", "another entry for its /etc/hosts", "name:ip", repeated=True),
            CommandOption("--no-multicast-route", "add no multicast route through this interface"),
            CommandOption("--bypass", "fastest path: bypass the bridge and every packet filter of this host"),
            CommandOption("--any-source", "let it send from any address, if it has the anti-spoofing filter"),
            _JSON,
        ),
        examples=("weave attach web", "weave attach net:10.40.1.0/24 10.32.0.5/12 web"),
    ),
    Command(
        "detach", "remove addresses from a container, by default all",
        "router.containers.commands:detach", "[<addr> ...] <target>",
        options=(_JSON,),
        examples=("weave detach web",),
    ),
    Command(
        "ps", "list containers on the bridge: ID, MAC address, addresses", "router.containers.commands:list_containers",
        "[<target> ...]",
        options=(_JSON,),
        examples=("weave ps",),
    ),
    Command(
        "expose", "give this host an address in the overlay", "router.containers.commands:expose", "[<addr> ...]",
        options=(_FQDN, CommandOption("--without-masquerade", "no NAT between the overlay and other networks"), _JSON),
        examples=("weave expose -h gateway.weave.local",),
    ),
    Command(
        "route", "list the networks behind other hosts; offer and approve them, or choose an exit node",
        "hosts.routes.commands:run_route", "[<subcommand> ...]",
        options=(_JSON,),
        subcommands={
            "offer": "<route> ...: be the gateway of a network, of DOMAIN=SERVER for DNS, or of the Internet: exit",
            "withdraw": "<route> ...: stop offering it",
            "approve": "<host> <route> ...: let all hosts use an offer; run it on the host that invited",
            "deny": "<host> <route> ...: take an approval back",
            "exit": "<host>,... | off: reach the Internet only through the first of these hosts that works",
            "block": "close this host until its exit works; weave-exit.service runs it at boot",
        },
        examples=("weave route offer 192.168.7.0/24 exit", "weave route exit office1,office2", "weave route"),
        notes=("The list exits with 1 while no chosen exit works.",),
    ),
    Command(
        "hide", "remove this host's addresses in the default subnet, or the given ones",
        "router.containers.commands:hide", "[<addr> ...]",
        options=(_JSON,),
        examples=("weave hide",),
    ),
    Command(
        "bgp-config", "print a configuration for BIRD that announces this host's containers by BGP",
        "hosts.bgp.commands:print_config",
        options=(
            CommandOption("--as", "this host's AS number; required", "n", keyword="local_as"),
            CommandOption("--peer", "a BGP router and its AS number; required, and can be repeated", "address=n",
                          repeated=True, keyword="peers"),
            CommandOption("--table", "the routing table of --export-routes", "n", "the running router's"),
            CommandOption("--router-id", "the BGP identifier", "ip", "this host's address"),
        ),
        examples=("weave bgp-config --as 64512 --peer 192.168.1.1=64513",),
    ),
    Command(
        "attach-bridge", "connect another bridge to the mesh at layer 2", "cli.host:attach_bridge", "[<bridge>]",
        examples=("weave attach-bridge docker0",),
        notes=("Without an argument: docker0, or the bridge in DOCKER_BRIDGE.",),
        passes_through=True,
    ),
    Command(
        "bridge-type", "print what kind of bridge this host has", "cli.host:show_bridge_type",
        options=(_JSON,),
        examples=("weave bridge-type",),
    ),
    Command(
        "docker-bridge-ip", "print the address of Docker's bridge", "cli.host:show_docker_bridge_ip",
        examples=("weave docker-bridge-ip",),
    ),
)
_NAMES = (
    Command(
        "dns-add", "register a DNS name for a container, or for addresses outside the mesh",
        "router.names.commands:add_records",
        "[<ip> ...] [<target>]",
        options=(_FQDN,),
        examples=("weave dns-add web -h www.weave.local", "weave dns-add 192.0.2.7 -h printer.weave.local"),
    ),
    Command(
        "dns-remove", "remove DNS names that dns-add or attach registered", "router.names.commands:remove_records",
        "[<ip> ...] [<target>]",
        options=(CommandOption("-h", "only this name", "fqdn", keyword="fqdn"),),
        examples=("weave dns-remove 192.0.2.7 -h printer.weave.local",),
    ),
    Command(
        "dns-lookup", "query the mesh's DNS server for the addresses of a name",
        "router.names.commands:resolve_name", "<name>",
        options=(_JSON,),
        examples=("weave dns-lookup web",),
    ),
    Command(
        "dns-args", "print the Docker flags that make a container use the mesh's DNS server",
        "router.names.commands:show_docker_flags",
        # As in Weave Net, scripts may pass the arguments of `docker run`, in which -h does not ask for help.
        options=(CommandOption("-h", value="name", keyword="hostname"),),
        examples=("docker run $(weave dns-args) -ti debian",),
        passes_through=True,
    ),
)
_DIAGNOSIS = (
    Command(
        "status", "show the router's status", "cli.status:show_status", "[<subcommand> ...]",
        options=(_JSON, CommandOption("--watch", "refresh it every second")),
        subcommands={
            "connections": "connections to other peers, and errors of failed ones",
            "peers": "all hosts with their addresses and paths; in a pipe, with their connections",
            "targets": "the peers that the router is configured to connect to",
            "dns": "DNS records",
            "ipam": "which peer owns how many addresses",
            "fastdp": "the kernel's data path",
            "flow-cache": "which flows skip the bridge, and why others do not",
            "mesh": "all hosts and links of the mesh, the worst first; 'mesh <host> <host>': the path between two",
            "agree": "whether all peers have the same topology, addresses and names; exits with 1 if not",
        },
        examples=("weave status connections",),
        passes_through=True,
    ),
    Command(
        "events", "show what happened in the mesh: links, paths, peers, addresses, policy, findings",
        "router.monitor.commands:show_events",
        options=(
            CommandOption("--since", "how far back", "duration", "24h"),
            CommandOption("--node", "only events of this host", "host", repeated=True, keyword="nodes"),
            CommandOption("-f", "follow new events", aliases=["--follow"], keyword="follow"),
            _JSON,
        ),
        examples=("weave events --since 2h",),
    ),
    Command(
        "ping", "test each data path to a host or container, and show where it fails",
        "router.monitor.commands:ping", "<host or container>",
        options=(_JSON,),
        examples=("weave ping host2", "weave ping 10.32.0.5", "weave ping default/web"),
        notes=(
            "Identify a container by its address, its DNS name, its ID, or <namespace>/<name> if it has that.",
            "Exits with 1 if a test fails.",
        ),
    ),
    Command(
        "ui", "print the URL of the web UI, and open it if there is a desktop", "router.monitor.commands:open_web_ui",
        examples=("weave ui",),
    ),
    Command(
        "doctor", "find problems of this host and of the mesh, with remedies", "cli.doctor:diagnose",
        options=(
            CommandOption("--fix", "repair what is safe to repair, and report it"),
            CommandOption("--verbose", "also show what was checked, and notes on NAT, Docker and the flow cache"),
            _DB_PREFIX,
            CommandOption("--port", "port of the mesh", "n", "6783"),
            _JSON,
        ),
        examples=("weave doctor",),
        notes=("Exits with 1 if a problem remains, else with 3 if a check could not run, as without root.",),
    ),
    Command(
        "report", "print the router's whole state as JSON, or render a template", "cli.status:show_report",
        options=(
            CommandOption("-f", "a Go template", "template", aliases=["--format"], keyword="template"),
            CommandOption("--bundle", "write an archive for a bug report, without secrets"),
            CommandOption("--output", "with --bundle: the new archive, or - for standard output", "file",
                          "weave-report-HOST-TIME.tar.gz", aliases=["-o"]),
        ),
        examples=("weave report -f '{{.Router.Name}}'", "weave report --bundle"),
    ),
    Command(
        "npc", "show what network policy does and why, and who talks to whom", "policy.commands.policy:run_subcommand",
        "[<subcommand> ...]",
        options=(
            _JSON,
            CommandOption("-f", "follow new ones", aliases=["--follow"], keyword="follow", only_with="drops, flows"),
            CommandOption("-n", "only the flows of this namespace; that of policies that name none", "namespace",
                          aliases=["--namespace"], keyword="namespace", only_with="flows, try"),
            CommandOption("--since", "how far back", "duration", "7d", only_with="flows, try, learn"),
            CommandOption("--denied", "only what is denied, or would be by an audited policy", only_with="flows"),
            # Unlisted: `kubectl weave` sends a file on standard input, and gives its name for messages.
            CommandOption("--file-name", value="name"),
            CommandOption("--why-not", "propose the smallest change that would allow it", only_with="explain"),
            CommandOption("--request", "also judge this HTTP request, such as 'GET /a'", "request",
                          only_with="explain"),
            CommandOption("--header", "a field of that request, as 'NAME: VALUE'; repeatable", "field",
                          keyword="headers", repeated=True, only_with="explain"),
        ),
        subcommands={
            "status": "whether the rules are in force",
            "list": "pods | policies: list them, with what isolates each pod",
            "drops": "recently dropped packets and refused requests, with reasons",
            "explain": "<from> <to> <port>[/<protocol>]: whether this traffic is allowed, and why",
            "flows": "the observed flows of the cluster by workload, with verdict and rule",
            "try": "<file>: the observed flows that the file's policies would break or open; - reads standard input",
            "learn": "<namespace>: print NetworkPolicies that allow only the observed flows",
            "check": "compare the kernel's rules with the policies",
            "clear": "remove all rules",
        },
        examples=("weave npc explain default/web default/db 5432", "weave npc drops -f", "weave npc flows --denied"),
        notes=(
            "try exits with 1 if a flow would break, and explain if the traffic is denied; both with 2 after an error.",
            "try, learn and explain exit with 3 if they could not see something, which they then name.",
        ),
        reads_stdin=True,
    ),
    Command(
        "completion", "print the completion script of a shell", "cli.completion:print_script", "<shell>",
        subcommands={"bash": "for bash", "zsh": "for zsh", "fish": "for fish"},
        examples=("source <(weave completion bash)",),
    ),
    Command(
        "help", "show this list, or the help of a command", "cli.help:show_help", "[<command>]",
        examples=("weave help attach",),
        passes_through=True,
    ),
)
# fmt: on

GROUPS: Mapping[str, tuple[Command, ...]] = {
    "Router": _ROUTER,
    "Mesh": _MESH,
    "Containers and this host": _CONTAINERS,
    "Names": _NAMES,
    "Status and diagnosis": _DIAGNOSIS,
}
COMMANDS: Mapping[str, Command] = {command.name: command for group in GROUPS.values() for command in group}

PLACEHOLDERS: Mapping[str, str] = {
    "<peer>": "<host>[:<port>] of a router",
    "<peer_id>": "nickname or name of a peer, as in 'weave status peers'",
    "<addr>": "A.B.C.D/n (this address), net:A.B.C.D/n (one from this subnet) or net:default",
    "<target>": "a container's ID or name, a pid, or a network namespace's name or path",
    "<from>": "<namespace>/<pod>, an address, or node:<name>; <to> likewise",
}
