# Defines `need PROGRAM…`, which installs missing programs as root on Debian, and otherwise fails and names them.

# Each program, and the Debian packages that provide it. Debian's Python and Node.js are too old.
declare -A PACKAGES=(
    [chromium]="chromium fonts-dejavu-core"
    [curl]=curl
    [gcc]="gcc libc6-dev"
    [git]=git
    [go]=golang-go
    [haproxy]=haproxy
    [ip]=iproute2
    [jq]=jq
    [make]=make
    [nft]=nftables
    [nginx]=nginx
    [openssl]=openssl
    [prometheus]=prometheus
    [promtool]=prometheus
    [spin]=spin
    [systemctl]=systemd
    [wine]="wine64 wine64-preloader" # without the preloader, a process dies if its random heap address is one that Wine needs
)
# The tests start these servers themselves, so the programs are unpacked without Debian's services.
SERVERS=" haproxy nginx prometheus promtool "

has() {
    case "$1" in
    node) node --eval 'process.exit(+(parseInt(process.versions.node) < 26))' ;;
    gcc) command -v gcc && [[ -e /usr/include/stdio.h ]] ;;
    chromium) command -v chromium || command -v google-chrome ;;
    wine) [[ -x /usr/lib/wine/wine64-preloader ]] || command -v wine64 || command -v wine ;;
    *) command -v "$1" ;;
    esac >/dev/null 2>&1
}

unpack_server() ( # PROGRAM PACKAGE
    directory="$(mktemp -d)"
    trap 'rm -rf "$directory"' EXIT
    cd "$directory" && apt-get download -qq "$2" && dpkg -x ./*.deb . || exit
    libraries="$(dpkg -f ./*.deb Depends | tr , '\n' | grep -E '^ ?(z?lib)' | paste -sd,)"
    apt-get satisfy -qq -y --no-install-recommends "$libraries" >/dev/null &&
        install -m 755 usr/*bin/"$1" /usr/local/bin/
)

install_program() {
    [[ -v "PACKAGES[$1]" && "$(id -u)" == 0 ]] && has apt-get || return
    export DEBIAN_FRONTEND=noninteractive
    [[ -v has_package_lists ]] || { apt-get update -qq && has_package_lists=1; }
    if [[ "$SERVERS" == *" $1 "* ]]; then
        unpack_server "$1" "${PACKAGES[$1]}"
    else
        # shellcheck disable=SC2086 # a list of packages
        apt-get install -y -qq --no-install-recommends ${PACKAGES[$1]} >/dev/null
    fi
}

need() {
    local program status=0
    for program; do
        has "$program" || { install_program "$program" && has "$program"; } || {
            echo "$program is missing or too old: install it${PACKAGES[$program]:+ (Debian: ${PACKAGES[$program]})}" >&2
            status=1
        }
    done
    return "$status"
}
