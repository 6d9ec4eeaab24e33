# Completion of weave's commands in bash: source this file, or install it in /etc/bash_completion.d.
# Written by script/generate.
_weave() {
    local word=${COMP_WORDS[COMP_CWORD]} words=""
    case ${COMP_WORDS[1]} in
        init) words="--keys-optional" ;;
        invite) words="--via --expires --uses --group --route" ;;
        join) words="--keys-optional --route" ;;
        launch) words="--log-file --replace --host --port --name --nickname --password-file --password --password-optional --key-file --keys-optional --trusted-subnets --no-discovery --no-nat-traversal --exclude-underlay --fwmark --conn-limit --mesh-degree --min-protocol-version --resume --no-fastdp --no-tcp-fallback --flow-cache --direct-routing --dscp --mtu --weave-bridge --peer-bridges --docker-bridge --expect-npc --no-masq-local --no-masq-to --route-from --route-to --accept-routes --export-routes --ipalloc-range --ipalloc-default-subnet --ipalloc-range6 --ip-families --ipalloc-init --ipalloc-reclaim --no-dns --dns-domain --dns-listen-address --dns-ttl --dns-upstream --resolv-conf --dns-clients --systemd-resolved --dns-fallback-timeout --http-addr --socket --status-addr --metrics-addr --http-users --http-names --ready-patience --log-level --pkt-debug --detect-docker --plugin --docker-api --docker-attach --plugin-mesh-socket --plugin-socket --host-config --db-prefix --no-events --proc-path --host-root --print-peer-name --version --help $(weave status targets 2>/dev/null)" ;;
        stop) words="--hand-back --db-prefix --keep-policy" ;;
        reset) words="--force --db-prefix" ;;
        hand-back) words="--db-prefix --schema" ;;
        setup-systemd) words="--remove" ;;
        setup-cni) words="--replace --restore" ;;
        setup-swarm) words="--remove" ;;
        connect) words="--replace $(weave status targets 2>/dev/null)" ;;
        forget) words="$(weave status targets 2>/dev/null)" ;;
        members) words="--json" ;;
        access) words="apply off group explain drops --audit --force --json" ;;
        rmpeer) words="--force --strict --json $(weave report -f '{{range .Router.Peers}}{{.NickName}} {{end}}' 2>/dev/null | tr ' ' '\n')" ;;
        password) words="status rotate give finish show --file --finish --force --json" ;;
        prime) words="--force" ;;
        attach) words="--without-dns --rewrite-hosts --add-host --no-multicast-route --bypass --any-source --json $(ip netns list 2>/dev/null | cut -d' ' -f1) $(echo net:default)" ;;
        detach) words="--json $(ip netns list 2>/dev/null | cut -d' ' -f1) $(echo net:default)" ;;
        ps) words="--json $(ip netns list 2>/dev/null | cut -d' ' -f1)" ;;
        expose) words="-h --without-masquerade --json $(echo net:default)" ;;
        route) words="offer withdraw approve deny exit block --json" ;;
        hide) words="--json $(echo net:default)" ;;
        bgp-config) words="--as --peer --table --router-id" ;;
        bridge-type) words="--json" ;;
        dns-add) words="-h $(ip netns list 2>/dev/null | cut -d' ' -f1)" ;;
        dns-remove) words="-h $(ip netns list 2>/dev/null | cut -d' ' -f1)" ;;
        dns-lookup) words="--json" ;;
        status) words="connections peers targets dns ipam fastdp flow-cache mesh agree --json --watch" ;;
        events) words="--since --node -f --json" ;;
        ping) words="--json" ;;
        doctor) words="--fix --verbose --db-prefix --port --json" ;;
        report) words="-f --bundle --output" ;;
        npc) words="status list drops explain flows try learn check clear --json -f -n --since --denied --why-not --request --header" ;;
        completion) words="bash zsh fish" ;;
        help) words="$(printf '%s\n' init invite join launch stop reset hand-back setup setup-systemd setup-cni setup-podman setup-swarm version connect forget members access rename revoke rmpeer password prime rejoin confirm-move attach detach ps expose route hide bgp-config attach-bridge bridge-type docker-bridge-ip dns-add dns-remove dns-lookup dns-args status events ping ui doctor report npc completion help)" ;;
    esac
    if [ "$COMP_CWORD" = 1 ]; then
        words="init invite join launch stop reset hand-back setup setup-systemd setup-cni setup-podman setup-swarm version connect forget members access rename revoke rmpeer password prime rejoin confirm-move attach detach ps expose route hide bgp-config attach-bridge bridge-type docker-bridge-ip dns-add dns-remove dns-lookup dns-args status events ping ui doctor report npc completion help --help --version"
    fi
    mapfile -t COMPREPLY < <(compgen -W "$words" -- "$word")
}
complete -F _weave weave
