#!/usr/bin/env bash
# An OCI image as a container on two nodes: its process, volumes, restarts and traffic.
# The argument `short` boots only one VM. STEPS selects among the checks.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/e2e/scenarios/oci.sh
. "$SCENARIOS/oci.sh"

setup() {
    start_shared_cluster
    add_programs nginx socat
    install -d -o 1000 -g 1000 -m 750 rootfs/data
    echo seed | install -o 1000 /dev/stdin rootfs/data/seed
    # SSI removes Content-Length, after which curl would not wait for trailers.
    nginx_config /tmp 'server { listen 80; return 200 "$http_x_forwarded_for"; }
        server { listen 81 http2; ssi on; ssi_types *; add_trailer grpc-status 0; return 200 "$server_protocol $http_te "; }' >rootfs/etc/nginx.conf
    add_script start <<'END'
trap 'echo "stopped by USR1" >>/data/log; exit' USR1
echo "$$ $(id -un) $COLOR $*" >>/data/log
socat -t 30 UDP-RECVFROM:5353,fork EXEC:'tr a-z A-Z' &
nginx -e stderr -c /etc/nginx.conf &
while sleep 1; do [ ! -e /tmp/crash ] || { rm /tmp/crash && echo 'out of luck' && exit 7; }; done
END
    pack_image app.tar --config.entrypoint /bin/start --config.cmd default --config.user web \
        --config.volume /data --config.stopsignal SIGUSR1
    zstd -q app.tar
    printf '# colors\r\nexport COLOR="deep blue"\r\n' >app.env
    create --image oci-archive:app.tar.zst --env-file app.env
}

create() { blixard vm create app --memory 160 -l app=app --disk data:1G:/data -p 8000:80 -p 5353:5353/udp --health 80 "$@"; }
image() { blixard --json image list | jq -r '.[].name | select(contains("app-tar"))'; }
as_root() { blixard exec app -u root -- sh -ec "$1"; }
boot_id() { guest app 'cat /proc/sys/kernel/random/boot_id'; }
# Ends at the first reply.
send_datagram() { echo "$2" | socat -t 20 - "UDP:$1,readbytes=$((${#2} + 1))"; }
size_gb() { guest app "df -Pm $1" | awk 'END { printf "%.0f", $2 / 1024 }'; }

check_process() {
    prints '1 web deep blue default' guest app 'cat /data/log'
    prints 'web 750 log seed' guest app 'echo $(stat -c "%U %a" /data) $(ls -A /data)'
    prints cgroup2 guest app 'awk "\$2 == \"/sys/fs/cgroup\" { print \$3 }" /proc/mounts'
    blixard vm cp app.env app:/tmp
    prints web guest app 'stat -c %U /tmp/app.env'
    prints fifo guest app 'stat -Lc %F /proc/1/fd/1'
}

# The serial port would add a carriage return to each line.
check_output() {
    guest app 'seq 20000 | sed "s/^/line /" >/proc/1/fd/1'
    eventually prints 20000 sh -c 'blixard vm logs app | grep -c "^line [0-9]*$"'
}

check_traffic() {
    local node
    for node in 1 2; do
        curl -s -m 60 -Z --parallel-immediate --parallel-max 200 -w '%{http_code}\n' "192.0.2.$node:8000/?[1-200]" 2>/dev/null |
            prints 200 grep -c 200
        eventually prints HELLO send_datagram "192.0.2.$node:5353" hello
    done
}

check_ingress() {
    local port
    for port in 80 81; do
        blixard service create "port-$port" --selector app=app --port "$port"
        blixard ingress create "port-$port" --service "port-$port" --path "/$port"
    done
    eventually prints '198.51.100.7, 192.0.2.254' curl -fsS -m 60 -H 'X-Forwarded-For: 198.51.100.7' 192.0.2.2/80
    curl -s -m 60 -Z --parallel-immediate --parallel-max 200 -w ' %{http_code}\n' '192.0.2.1/80?[1-200]' 2>/dev/null | prints 200 grep -c ' 200$'
    curl -fsS -m 60 -D - --http2-prior-knowledge -H 'Content-Type: application/grpc' 192.0.2.2/81 | grep 'HTTP/2.0 trailers grpc-status: 0'
}

check_restarts() {
    local booted
    booted=$(boot_id)
    guest app 'touch /tmp/crash'
    eventually json_matches '.workload | .restarts == 1 and .exit_code == 7' blixard --json vm show app
    blixard events --of app | grep 'out of luck'
    eventually prints ready field app health
    prints "$booted" boot_id
}

check_volumes() {
    local booted
    booted=$(boot_id)
    blixard volume create extra --size 1G
    blixard volume attach extra app --mount /extra
    as_root 'echo kept >/extra/note'
    for volume in data extra; do
        blixard volume grow "$volume" 2G
        prints 2 size_gb "/$volume"
    done

    step 'they stay attached through a migration and a suspend'
    blixard vm migrate app
    as_root 'echo moved >>/extra/note; sync'
    blixard vm suspend app
    blixard vm resume app

    step 'a volume in use is not detached'
    as_root 'cd /extra; echo $$ >/tmp/holder; exec sleep 600' || true &
    eventually as_root 'test -s /tmp/holder'
    refuses busy blixard volume detach extra
    as_root 'echo unsynced >>/extra/note; kill $(cat /tmp/holder)'
    eventually blixard volume detach extra
    prints '' as_root 'ls /extra'
    blixard volume attach extra app --mount /again/deep
    blixard volume create parent --size 1G
    refuses 'would hide' blixard volume attach parent app --mount /again
    prints 'kept moved unsynced' as_root 'xargs </again/deep/note'
    prints "$booted" boot_id
}

check_replacement() {
    blixard vm stop app
    blixard vm delete app
    create --image "$(image)" --keep-entrypoint -- other
    prints $'stopped by USR1\n1 web  other' guest app 'tail -n 2 /data/log'
}

check_job() {
    blixard vm create job --image "$(image)" --memory 128 --restart-policy never --no-wait -- sh -c 'echo result; exit 3' 2>created
    grep 'declares the VOLUME /data' created
    eventually json_matches '.phase == "stopped" and .workload.exit_code == 3' blixard --json vm show job
}

setup
CHECKS=(process output traffic ingress restarts volumes)
[[ ${1:-} == short ]] || CHECKS+=(replacement job)
run_steps "${CHECKS[@]}"
