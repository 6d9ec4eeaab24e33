# Sourced by the scripts that install packages.

# show_progress COMMAND...: run it with its output on standard error. A terminal shows only the latest line.
show_progress() {
    [ -t 2 ] || { "$@" >&2; return; }
    "$@" | {
        while IFS= read -r line; do printf '\033[K  %.76s\r' "$line"; done
        printf '\033[K'
    } >&2
}

# run_apt ARGUMENT...: run apt-get once its locks are free. A new machine often holds them for automatic upgrades, and
# apt's own DPkg::Lock::Timeout covers neither the package lists nor the downloads.
run_apt() {
    local errors deadline=$((SECONDS + 1200)) holder= previous=
    errors=$(mktemp)
    call_apt() { LC_ALL=C DEBIAN_FRONTEND=noninteractive apt-get -q -o Dpkg::Use-Pty=0 "$@" 2>"$errors"; }
    until show_progress call_apt "$@"; do
        if ! holder=$(grep -m1 'Could not get lock' "$errors") || [ $SECONDS -ge $deadline ]; then
            cat "$errors" >&2
            rm "$errors"
            return 1
        fi
        [ "$holder" = "$previous" ] || echo "waiting up to 20 minutes for apt: ${holder#E: }" >&2
        previous=$holder
        sleep 1
    done
    # An unreachable mirror is only a warning, but explains the next error.
    grep '^W:' "$errors" >&2 || true
    rm "$errors"
}

install_packages() {
    run_apt update && run_apt install -y --no-install-recommends "$@"
}
