#!/usr/bin/env bash
# Debian's programs behind container-style entrypoints. STEPS selects among:
#   services   PostgreSQL, Redis and nginx keep their data through a stop, a suspend, a migration and a newer image
#   runc       an entrypoint sees the same user, directory, environment and mounts as under runc
#   podman     a guest runs containers on a bridge network
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/e2e/scenarios/oci.sh
. "$SCENARIOS/oci.sh"
PATIENCE=600
POSTGRES=$(dirname "$(printf '%s\n' /usr/lib/postgresql/*/bin/postgres | sort -V | tail -n 1)")
export LC_ALL=C PGUSER=web PGDATABASE=postgres PGHOST=192.0.2.1 PGCONNECT_TIMEOUT=120

# import NAME OPTION...: makes an image of `rootfs`, or its next version.
import() {
    rm -rf layout
    pack_image image.tar "${@:2}"
    blixard image import "$1" oci-archive:image.tar
}

# Like the official images, each entrypoint starts as root, prepares its directory and drops its privileges.
build_services() {
    local version=${POSTGRES%/bin}
    add_programs nginx redis-server setpriv
    add_files "$POSTGRES"/{postgres,initdb} "$version"/lib/{plpgsql,dict_snowball}.so "${version/lib/share}" /usr/share/zoneinfo/UTC
    mkdir -p rootfs/data
    nginx_config /tmp 'server { listen 80; root /data; }' >rootfs/etc/nginx.conf
    add_script entrypoint <<END
[ "\$(id -u)" != 0 ] || { chown web /data && chmod 700 /data && exec /bin/setpriv --reuid web --regid web --init-groups "\$0" "\$@"; }
if [ "\$1" = postgres ] && [ ! -s /data/PG_VERSION ]; then
    initdb --auth trust --wal-segsize 1 /data && echo 'host all all all trust' >>/data/pg_hba.conf
fi
exec "\$@"
END
}

# import_service NAME STOPSIGNAL COMMAND...
import_service() {
    local word options=()
    for word in "${@:3}"; do options+=("--config.cmd=$word"); done
    import "$1" --config.entrypoint /bin/entrypoint --config.env "PATH=$POSTGRES:/bin" --config.volume /data \
        --config.stopsignal "$2" "${options[@]}"
}

import_services() {
    echo "$1" >rootfs/etc/version
    import_service postgres SIGINT postgres -D /data -h 0.0.0.0 -k /tmp
    # Redis saves only when it stops.
    import_service redis SIGTERM redis-server --dir /data --protected-mode no --save '3600 1000'
    import_service nginx SIGQUIT nginx -e stderr -c /etc/nginx.conf
}

create_services() {
    local service
    for service in postgres:5432 redis:6379 nginx:80; do
        blixard vm create "${service%:*}" --image "${service%:*}" --memory 256 --disk "${service%:*}-data:1G:/data" \
            -p "${service#*:}" --health "${service#*:}" --timeout "$PATIENCE"
    done
}

each_service() { for vm in postgres redis nginx; do blixard vm "$1" "$vm"; done; }

# record WORD: each service must return every word so far.
record() {
    words+="$1,"
    psql -qc "INSERT INTO words (word) VALUES ('$1,')"
    redis-cli -h 192.0.2.1 append words "$1,"
    guest nginx "printf $1, >>/data/words"
    prints "$words" psql -Atc "SELECT string_agg(word, '' ORDER BY id) FROM words"
    prints "$words" redis-cli -h 192.0.2.1 get words
    prints "$words" curl -fsS -m 120 192.0.2.1/words
}

check_services() {
    local words=
    build_services
    import_services 1
    create_services
    psql -qc 'CREATE TABLE words (id serial, word text)'
    record created
    each_service stop
    each_service start
    record stopped
    each_service suspend
    record woken
    each_service migrate
    record migrated
    import_services 2
    each_service stop
    each_service delete
    create_services
    prints 2 guest postgres 'cat /etc/version'
    record replaced
    lacks 'not properly shut down' blixard vm logs postgres
    each_service delete
}

check_runc() {
    rm -rf rootfs
    add_programs
    echo 'extra:x:44:web' >>rootfs/etc/group
    add_script describe <<'END'
echo "seen: $$ $(id) $PWD $HOME $PATH $COLOR $(umask) $*"
for path in /proc /sys /dev/pts /dev/shm /dev/mqueue; do echo "seen: $path $(stat -fc %t $path)"; done
for path in /dev/shm /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty /dev/ptmx; do echo "seen: $(stat -Lc '%n %a %F' $path)"; done
for path in fd stdin stdout stderr; do echo "seen: $(readlink /dev/$path)"; done
END
    import probe --config.entrypoint describe --config.cmd 'two words' --config.user web --config.workingdir /missing --config.env COLOR=red
    umoci unpack --image layout:latest bundle
    # Unlike umoci, Docker and containerd also make the primary group a supplementary one.
    jq '.process.terminal = false | .process.user.additionalGids += [.process.user.gid] | del(.linux.resources) | .mounts |= map(select(.type != "cgroup"))' bundle/config.json >config.json
    mv config.json bundle
    blixard vm create probe --image probe --memory 128 --no-wait
    eventually prints stopped field probe phase
    # runc needs cgroups of its own, so it runs in a guest too.
    rm -rf rootfs
    add_programs runc
    cp -a bundle rootfs
    import runc --config.cmd sleep --config.cmd infinity
    blixard vm create runc --image runc --memory 256
    guest runc 'runc run -b /bundle probe' >expected
    prints 18 grep -c seen: expected
    blixard vm logs probe | tr -d '\r' | grep -o 'seen:.*' | diff expected -
    for vm in probe runc; do blixard vm delete "$vm"; done
}

check_podman() {
    rm -rf rootfs layout
    add_programs
    pack_image inner.tar --config.cmd httpd --config.cmd=-f
    add_programs podman conmon runc
    add_files /usr/lib/podman/netavark /etc/containers/policy.json /usr/sbin/xtables-nft-multi /usr/lib/*/xtables
    ln -s /usr/sbin/xtables-nft-multi rootfs/bin/iptables
    ln -s /usr/sbin/xtables-nft-multi rootfs/bin/ip6tables
    mkdir -p rootfs/var/tmp
    mv inner.tar rootfs
    import runner --config.cmd sleep --config.cmd infinity
    blixard vm create runner --image runner --memory 512 --disk containers:2G:/var/lib/containers -p 8080
    guest runner 'podman --storage-driver overlay run -d --runtime runc --memory 64m -p 8080:80 oci-archive:/inner.tar'
    eventually prints 'root:x:0:' sh -c 'curl -fsS -m 10 192.0.2.1:8080/etc/group | head -n 1'
    blixard vm delete runner
}

start_cluster 2
run_steps services runc podman
