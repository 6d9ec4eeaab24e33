"""Which containers are attached when they start."""

import pytest

from weave_py.hosts.docker.requested_cidrs import MAX_ADDRESSES, MarkError, find_requested_addresses


def container(*env, mode="bridge", **labels):
    labels = {name.replace("_", "."): value for name, value in labels.items()}
    return {"Config": {"Env": list(env), "Labels": labels}, "HostConfig": {"NetworkMode": mode}}


@pytest.mark.parametrize(
    ("document", "wanted", "of_all"),
    [
        (container(), (), ("net:default",)),
        (container("WEAVE_CIDR="), ("net:default",), ("net:default",)),
        (container("WEAVE_CIDR=none"), (), ()),
        (container("WEAVE_CIDR=10.32.1.5/12 net:10.40.0.0/16"), ("ip:10.32.1.5/12", "net:10.40.0.0/16"), None),
        (container("OTHER_WEAVE_CIDR=x"), (), ("net:default",)),
        (container(works_weave_cidr="ip:10.32.1.5/12"), ("ip:10.32.1.5/12",), None),
        (container("WEAVE_CIDR=none", works_weave_cidr=""), (), ()),
        (container("WEAVE_CIDR=", mode="none"), ("net:default",), None),
        (container("WEAVE_CIDR=", mode="host"), (), ()),
        (container("WEAVE_CIDR=", mode="weave"), (), ()),
        ({"Config": None, "HostConfig": None}, (), ("net:default",)),
    ],
)
def test_marks_and_network_mode_decide_the_addresses(document, wanted, of_all):
    assert decide(document)[0] == wanted
    assert decide(document, attach_all=True)[0] == (wanted if of_all is None else of_all)


def decide(document, image=None, *, attach_all=False):
    warnings = []
    forms = find_requested_addresses(document, image or {}, attach_all=attach_all, warn=warnings.append)
    return forms, " ".join(warnings)


@pytest.mark.parametrize("mode", ["none", "bridge"])
@pytest.mark.parametrize(
    ("variables", "labels"),
    [
        ((), {"works_weave_cidr": "10.32.0.77/12"}),
        (("WEAVE_CIDR=10.32.0.77/12",), {}),
        (("WEAVE_CIDR",), {}),
        (("WEAVE_CIDR=10.32.0.76/12", "WEAVE_CIDR=10.32.0.77/12"), {"works_weave_cidr": ""}),
    ],
)
def test_marks_of_the_image_are_ignored_with_a_warning(mode, variables, labels):
    document, image = container(*variables, mode=mode, **labels), container(*variables, **labels)
    forms, warning = decide(document, image)
    assert (forms, "its image has the same value" in warning) == ((), True)
    assert decide(document, image, attach_all=True)[0] == ("net:default",)


def test_label_of_the_user_takes_precedence_over_the_variable_of_the_image():
    for variable in ("WEAVE_CIDR=10.32.0.77/12", "WEAVE_CIDR=none"):
        image = container(variable)
        assert decide(container(variable, works_weave_cidr="none"), image) == ((), "")
        assert decide(container(variable, works_weave_cidr=""), image) == (("net:default",), "")


@pytest.mark.parametrize(
    ("variables", "entry_point", "mounts", "wanted"),
    [
        ((), ["/w/w", "nginx"], ["/srv:/srv", "/volume:/w:ro"], ("net:default",)),
        (("WEAVE_CIDR=10.32.1.5/12",), ["/w/w"], ["/volume:/w:ro"], ("ip:10.32.1.5/12",)),
        ((), ["/w/w"], None, ()),
        ((), None, ["/volume:/w:ro"], ()),
    ],
)
def test_container_of_weave_nets_proxy_needs_no_mark(variables, entry_point, mounts, wanted):
    document = container(*variables)
    document["Config"]["Entrypoint"], document["HostConfig"]["Binds"] = entry_point, mounts
    assert decide(document) == decide(document, container(*variables)) == (wanted, "")


def test_image_may_opt_out():
    assert decide(container("WEAVE_CIDR=none"), container("WEAVE_CIDR=none"), attach_all=True) == ((), "")


def test_mark_on_another_network_is_logged():
    assert "add network_mode: bridge" in decide(container("WEAVE_CIDR=", mode="shop_default"))[1]


def test_number_of_addresses_is_limited():
    assert len(decide(container("WEAVE_CIDR=" + "net:default " * MAX_ADDRESSES))[0]) == MAX_ADDRESSES
    for text in ("net:default " * (MAX_ADDRESSES + 1), "x" * 100_000):
        with pytest.raises(MarkError, match="at most 32 addresses"):
            decide(container(f"WEAVE_CIDR={text}"))


@pytest.mark.parametrize("text", ["\ud800", "\x1b[2J", "\uff11.2.3.4/8"], ids=ascii)
def test_unprintable_mark_is_refused_in_plain_text(text):
    with pytest.raises(MarkError) as refusal:
        decide(container(f"WEAVE_CIDR={text}"))
    assert str(refusal.value).isascii() and str(refusal.value).isprintable()


@pytest.mark.parametrize("text", ["fd12::a20:9/108", "ip:fd12::a20:9/108", "net:fd12::/64"])
def test_ipv6_mark_is_refused_with_a_remedy(text):
    with pytest.raises(MarkError, match=f"WEAVE_CIDR has the IPv6 value '{text}': give the IPv4 one"):
        decide(container(f"WEAVE_CIDR={text}"))
