"""The block for WeaveDNS is added to and removed from a Corefile without other changes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from weave_py.kubernetes.plugin.corefile import Corefile, CorefileError, Edit

DOMAIN, ADDRESS = "weave.local", "10.96.0.53"
CLUSTER = """\
.:53 {
    errors
    kubernetes cluster.local in-addr.arpa ip6.arpa {
       pods insecure
    }
    forward . /etc/resolv.conf
    reload
}
"""
BLOCK = """\
weave.local:53 {
    # Managed by weave-kube: changes are overwritten.
    errors
    cache 1
    loadbalance
    forward . 10.96.0.53
}
"""
HAND_MADE = "weave.local:53 {\n    errors\n    cache 5\n    forward . 10.96.0.53\n}\n"
SPELLINGS = {
    "plain": CLUSTER,
    "empty": "",
    "CRLF": CLUSTER.replace("\n", "\r\n"),
    "CRLF without the last": CLUSTER.replace("\n", "\r\n").rstrip(),
    "no last line break": CLUSTER.rstrip(),
    "blank lines": f"\n{CLUSTER}\n\n  ",
    "byte order mark": "\ufeff" + CLUSTER,
    "tabs": CLUSTER.replace("    ", "\t"),
    "comments": f"# weave.local:53 {{\n{CLUSTER.replace('errors', 'errors # }')}# the end",
    "quoted braces": CLUSTER.replace("errors", 'log . "} {remote}\n weave.local {"'),
    "brace on its own line": CLUSTER.replace(".:53 {", ".:53\n{"),
    "keys on two lines": CLUSTER.replace(".:53 {", "example.org:53,\n.:53 {"),
    "snippet": "(common) {\n    reload\n}\n" + CLUSTER.replace("reload", "import common"),
    "similar zones": CLUSTER + "notweave.local:53 a.weave.local tls://weave.local {\n    whoami\n}\n",
}


def add(text: str, domain: str = DOMAIN, address: str = ADDRESS) -> Edit:
    return Corefile(text).add_block(domain, address)


def remove(text: str, address: str = ADDRESS) -> Edit:
    return Corefile(text).remove_block(DOMAIN, address)


@pytest.mark.parametrize("text", SPELLINGS.values(), ids=SPELLINGS)
def test_block_is_appended_once_and_its_removal_restores_every_byte(text: str) -> None:
    added, notes = add(text)
    assert added.startswith(text)
    assert added.removeprefix(text).strip() == BLOCK.strip().replace("\n", "\r\n" if "\r" in text else "\n")
    assert notes == ()
    assert add(added) == Edit(added)
    assert remove(added, "") == Edit(text)
    assert remove(text) == Edit(text)


@given(
    st.lists(st.sampled_from([".:53", "{", "}", "a", "import", "#", '"', ",", " ", "\n", "\r\n", "\r", " {\n", "\n}"]))
)
def test_any_text_is_refused_or_restored(parts: list[str]) -> None:
    text = "".join(parts)
    try:
        added = add(text).text
    except CorefileError:
        return
    assert Corefile(added).serves(DOMAIN)
    assert remove(added).text == text


def test_block_is_updated_in_place_with_another_domain_and_an_ipv6_address() -> None:
    expected = BLOCK.replace(DOMAIN, "mesh.internal").replace(ADDRESS, "fd96::35")
    assert add(BLOCK + CLUSTER, "mesh.internal", "fd96::35").text == expected + CLUSTER
    assert remove(expected + CLUSTER).text == CLUSTER


def test_blocks_of_the_mesh_and_of_the_clusterset_are_changed_independently() -> None:
    clusterset = add(CLUSTER, "clusterset.local", "10.96.0.54").text
    both = add(clusterset).text
    assert both == clusterset + BLOCK
    assert add(both, "clusterset.local", "10.96.0.54") == Edit(both)
    assert remove(both) == Edit(clusterset)
    assert Corefile(both).remove_block("clusterset.local", "") == Edit(CLUSTER + BLOCK)


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        (".:1053", "weave.local:1053"),
        (".", "weave.local"),
        ("dns://.:{$PORT}", "weave.local:{$PORT}"),
        (".:53 .:5353 tls://.:853", "weave.local:53 weave.local:5353"),
    ],
)
def test_block_has_the_ports_of_the_clusters_block(keys: str, expected: str) -> None:
    text = "example.org:54 {\n    whoami\n}\n" + CLUSTER.replace(".:53", keys)
    assert add(text).text == text + BLOCK.replace("weave.local:53", expected)


def test_block_binds_the_addresses_of_the_clusters_block() -> None:
    added = add(CLUSTER.replace("errors", "bind 169.254.20.10 10.96.0.10")).text
    assert added.endswith("    bind 169.254.20.10 10.96.0.10\n    forward . 10.96.0.53\n}\n")


@pytest.mark.parametrize(
    "block",
    [HAND_MADE, HAND_MADE.replace("weave.local:53", "Weave.Local."), HAND_MADE.replace(ADDRESS, f"{ADDRESS}:53")],
)
def test_hand_made_block_that_forwards_to_our_service_is_adopted(block: str) -> None:
    assert add(block + CLUSTER) == Edit(BLOCK + CLUSTER)
    assert remove(block + CLUSTER) == Edit(CLUSTER)


@pytest.mark.parametrize("change", [("errors", "log"), ("errors", "errors # ours"), (":53 {", ":53 example.org {")])
def test_customised_block_is_left_with_a_note(change: tuple[str, str]) -> None:
    text = CLUSTER + HAND_MADE.replace(*change)
    for edited, (note,) in (add(text), remove(text)):
        assert edited == text
        assert "line 9" in note


def test_block_that_forwards_elsewhere_is_neither_replaced_nor_removed() -> None:
    text = CLUSTER + HAND_MADE.replace(ADDRESS, "192.0.2.1")
    with pytest.raises(CorefileError, match=r"line 9 already has a block for weave\.local: make it forward to 10\.96"):
        add(text)
    assert remove(text).text == text


def test_change_without_reload_asks_for_a_restart() -> None:
    added, (note,) = add(CLUSTER.replace("reload", "# reload"))
    assert "rollout restart deployment coredns" in note
    assert remove(added).notes == (note,)


def test_imported_files_that_cannot_be_read_get_a_note() -> None:
    (note,) = add("import /etc/coredns/more/*\n" + CLUSTER).notes
    assert note.startswith("check that /etc/coredns/more/* has no block")


@pytest.mark.parametrize("domain", ["cluster.local", "local", "svc.cluster.local", "shop.svc.cluster.local"])
def test_domain_that_would_hide_the_clusters_names_is_refused(domain: str) -> None:
    with pytest.raises(CorefileError, match=r"overlaps the cluster's domain cluster\.local"):
        add(CLUSTER, domain)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (CLUSTER + "}\n", "line 9 has a '}' too many"),
        (CLUSTER[:-2], "in line 1 is not closed"),
        (".:53\nforward . 192.0.2.1\n", "line 1 begins a server block without braces"),
        (CLUSTER + 'import "more\n', "quotation mark in line 9 is not closed"),
    ],
)
def test_corefile_that_no_block_can_follow_is_refused(text: str, message: str) -> None:
    with pytest.raises(CorefileError, match=message):
        Corefile(text)


def test_block_gets_the_port_of_the_server_that_imports_the_kubernetes_plugin() -> None:
    text = "(cluster) {\n    kubernetes cluster.local\n}\n.:53 {\n    errors\n}\n.:1053 {\n    import cluster\n}\n"
    assert f"{DOMAIN}:1053 {{" in Corefile(text).add_block(DOMAIN, ADDRESS).text
