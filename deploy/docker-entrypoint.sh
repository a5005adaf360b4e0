#!/bin/sh
# What `docker run holdfast ...` runs. Options and a configuration file are for the server; anything else is a command, such
# as `valkey-cli` or `sh`.
set -eu
case "${1-}" in
'' | -* | *.conf | rebuild-shard | log-entry) set -- holdfast-server "$@" ;;
esac
case "${1##*/}" in
holdfast-server | redis-server | valkey-server) ;;
*) exec "$@" ;;
esac

case "${2-}" in
rebuild-shard | log-entry | -v | --version | -h | --help) ;;
*)
    # Valkey's image appends these options, which often include the password.
    set -f
    # shellcheck disable=SC2086
    set -- "$@" ${VALKEY_EXTRA_FLAGS-}
    # A dump from Redis 7.4 or later needs the relaxed check. Unknown types are still rejected.
    case "$(head -c 9 /data/dump.rdb 2>/dev/null) $*" in
    *--rdb-version-check*) ;;
    REDIS001[2-9]*)
        if ! { [ -f "${2-}" ] && grep -qi '^[[:space:]]*rdb-version-check' "$2"; }; then
            echo "dump.rdb is from Redis 7.4 or later: using 'rdb-version-check relaxed'." >&2
            set -- "$@" --rdb-version-check relaxed
        fi
        ;;
    esac
    ;;
esac

# The server does not run as root. A folder that is mounted at /data may belong to somebody else.
uid=$(id -u)
if [ "$uid" = 0 ]; then
    find /data ! -user holdfast -exec chown -h holdfast:holdfast {} + || echo "The server may be unable to write to /data" >&2
    exec setpriv --reuid=holdfast --regid=holdfast --clear-groups -- "$@"
fi

foreign=$(find /data -name lost+found -prune -o ! -writable ! -name '*.conf' \
    -print -quit 2>/dev/null) || true
if [ -n "$foreign" ]; then
    echo "User $uid cannot write to $foreign. Change its owner, or start the container with" \
        "'--user 0' (in Compose, 'user: \"0\"'), which gives /data to user 999 and runs the server" \
        "as that user." >&2
    # The server would accept writes that it cannot save. Other users only get the warning, because
    # they cannot write to the image's own /data either, and a cache does not need to.
    if [ "$foreign" = /data ] && [ "$uid" = 999 ]; then exit 1; fi
fi
exec "$@"
