# Sourced first by every script: for -h or --help, print the comment at the top of that script and exit.
# Help thus needs neither root nor installed packages.
for word in "$@"; do
    case $word in
        -h | --help) sed -n '1d; /^#/!q; s/^# \?//p' "$0"; exit 0 ;;
    esac
done
