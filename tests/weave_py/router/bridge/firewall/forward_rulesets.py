"""FORWARD chains of nodes, abridged: the policy, the rules, and the chains that they jump to.

`OURS` is the place of the router's rules, and `NAMED` marks a rule that the doctor reports.
"""

OURS, NAMED = "ours", "named: "
KNOWN = "-m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"
INVALID = "-m conntrack --ctstate INVALID -j DROP"
LIMIT = "-m limit --limit 5/s"
HASHLIMIT = "-m hashlimit --hashlimit-name rate --hashlimit-mode srcip --hashlimit"
KUBE = {"KUBE-FORWARD": [INVALID, "-m mark --mark 0x4000/0x4000 -j ACCEPT", KNOWN]}

RULESETS = {
    "RHEL, Oracle Cloud": ("ACCEPT", ["-j KUBE-FORWARD", OURS, "-j REJECT"], KUBE),
    "ufw": (
        "DROP",
        ["-j before", OURS, "-j logging", "-j reject", "-j track"],
        {"before": [KNOWN, "-s NETWORK -j DROP"], "logging": [f"{LIMIT} -j LOG"], "reject": [], "track": []},
    ),
    "firewalld": (
        "ACCEPT",
        [KNOWN, "-i lo -j ACCEPT", "-j ZONES", INVALID, OURS, "-j REJECT"],
        {"ZONES": ["-i eth0 -g public", "-g public"], "public": ["-p icmp -j ACCEPT"]},
    ),
    "Docker": (
        "DROP",
        ["-j DOCKER-USER", "-j STAGE-1", f"-o docker0 {KNOWN}", "-i docker0 -j ACCEPT", OURS],
        {
            "DOCKER-USER": ["-j RETURN"],
            "STAGE-1": ["-i docker0 ! -o docker0 -j STAGE-2"],
            "STAGE-2": ["-o docker0 -j DROP"],
        },
    ),
    "CSF": (
        "DROP",
        ["! -i lo -p tcp -j FLAGS", OURS, "! -i lo -j LOGDROP"],
        {
            "FLAGS": [INVALID, "-p tcp --tcp-flags ALL NONE -j DROP", "-p tcp --tcp-flags URG URG -j DROP"],
            "LOGDROP": [f"-p tcp {LIMIT} -j LOG", "-j DROP"],
        },
    ),
    "fail2ban": ("ACCEPT", ["-p tcp -j f2b", OURS], {"f2b": ["-s NETWORK -j REJECT", "-j RETURN"]}),
    "Tailscale": (
        "DROP",
        ["-j ts-forward", OURS],
        {"ts-forward": ["-i ts0 -j MARK --set-mark 4", "-m mark --mark 4 -j ACCEPT", "-s NETWORK -o ts0 -j DROP"]},
    ),
    "libvirt": ("ACCEPT", ["-s NETWORK -i virbr0 -j ACCEPT", "-o virbr0 -j REJECT", "-i virbr0 -j REJECT", OURS], {}),
    "kill switch": ("ACCEPT", [NAMED + "! -o wg0 -m mark ! --mark 1 -j REJECT", OURS], {}),
    "a drop for each protocol": ("ACCEPT", [OURS, NAMED + "-p tcp -j DROP", NAMED + "-p udp -j DROP"], {}),
    "rejects before the policy": ("DROP", [KNOWN, OURS, NAMED + "-p udp -j REJECT", NAMED + "-p tcp -j REJECT"], {}),
    "reject of SYN": ("ACCEPT", [OURS, NAMED + "-p tcp --syn -j REJECT", "-j DROP"], {}),
    "reject above kube-proxy": ("ACCEPT", [NAMED + "-j REJECT", "-j KUBE-FORWARD", OURS], KUBE),
    "reject up to a rate": ("DROP", [OURS, NAMED + f"{HASHLIMIT}-upto 5/s -j REJECT"], {}),
    "reject above a rate": ("DROP", [f"{HASHLIMIT}-above 5/s -j REJECT", OURS], {}),
    "sampled drops": ("DROP", [OURS, NAMED + f"{LIMIT} -j end"], {"end": ["-j LOG", "-j DROP"]}),
    "log chain that returns": ("ACCEPT", [OURS, "-j note", "-j DROP"], {"note": [f"{LIMIT} -j LOG", "-j RETURN"]}),
    "SYN limiter": ("DROP", [f"-p tcp --syn {LIMIT} -j ACCEPT", "-p tcp --syn -j DROP", OURS], {}),
    "SYN limiter in a chain": ("DROP", ["-p tcp --syn -j flood", OURS], {"flood": [f"{LIMIT} -j RETURN", "-j DROP"]}),
    "unusual MSS": ("DROP", ["-p tcp -m tcpmss ! --mss 536:65535 -j DROP", OURS], {}),
    "any mark": ("DROP", ["-m mark ! --mark 0 -j DROP", OURS], {}),
    "permitted ports": ("ACCEPT", [OURS, NAMED + "-j ports"], {"ports": ["-p tcp --dport 80 -j RETURN", "-j DROP"]}),
    "permitted protocols": ("ACCEPT", ["-p tcp -j ACCEPT", "-p udp -j ACCEPT", OURS, "-j DROP"], {}),
    "accept that may exclude pods": ("ACCEPT", ["! -s NETWORK -j ACCEPT", OURS, NAMED + "-p tcp -j DROP"], {}),
    "drops behind the end": (
        "ACCEPT",
        [OURS, "-j end", NAMED + "-s NETWORK -j end", NAMED + "-o eth0 -j DROP"],
        {"end": ["-j DROP"]},
    ),
}
