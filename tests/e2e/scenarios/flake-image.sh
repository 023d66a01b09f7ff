#!/usr/bin/env bash
# A VM that boots from the image of a microvm.nix flake, on two nodes without Nix. Nix and the guest's systemd are real;
# nixpkgs and microvm.nix are stubs. The argument `long` runs other steps on three nodes that have Nix: deployments, GitOps,
# packages, a conversion and a failover.
# shellcheck disable=SC2016 # The guest expands these.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
# shellcheck source=tests/e2e/scenarios/flake.sh
. "$SCENARIOS/flake.sh"

LENGTH=${1:-short}
mkdir -p /nix nix no-nix
mount --bind nix /nix
# Replaces the function of cluster.sh. `ip netns exec` gives each command its own mount namespace, without cgroups.
mkdir /run/cgroups
mount --rbind /sys/fs/cgroup /run/cgroups
on() {
    local hide='mount --bind "$0" /nix && mount --bind /dev/null "$(command -v nix)"'
    [[ $LENGTH != long ]] || hide=true
    BLIXARD_SOCKET="$WORK/n$1/blixard.sock" ip netns exec "n$1" \
        sh -c "$hide"' && mount --rbind /run/cgroups /sys/fs/cgroup && exec "$@"' "$WORK/no-nix" "${@:2}"
}

# write_flake VERSION [MICROVM_OPTIONS]: the guest serves VERSION on port 80.
write_flake() {
    cat >flake/flake.nix <<END
{
  inputs.nixpkgs.url = "path:$WORK/nixpkgs-stub";
  inputs.microvm.url = "path:$WORK/microvm-stub";
  outputs = { self, nixpkgs, microvm }: {
    nixosConfigurations.web = nixpkgs.lib.nixosSystem {
      system = "x86_64-linux";
      modules = [ microvm.nixosModules.microvm {
        networking.hostName = "nixos";
        systemd.services.site = { wantedBy = [ "multi-user.target" ]; script = "echo $1 >/run/index.html; exec httpd -f -h /run"; };
        microvm = {
          mem = 256;
          kernel = "\${./.}";
          standIn = { initrd = ./initrd; modules = "$(realpath "$BIN/../guest-kernel/modules")"; };
          shares = [{ source = "/nix/store"; mountPoint = "/nix/.ro-store"; tag = "store"; }];
          volumes = [{ image = "var.img"; size = 64; mountPoint = "/var"; label = "var"; }];
          interfaces = [{ type = "tap"; id = "web"; mac = "02:00:00:00:00:01"; }];
        } // { ${2:-} };
      } ];
    };
    packages.x86_64-linux.hello = derivation {
      name = "hello";
      system = "x86_64-linux";
      builder = "/bin/sh";
      args = [ "-c" "/bin/install -D \${./bootstrap} \$out/bin/bootstrap; exit" ];
    };
  };
}
END
}

page() { curl -fsS --max-time 100 "http://192.0.2.$1:8080"; }
boot_id() { guest "$1" 'cat /proc/sys/kernel/random/boot_id'; }
versions() { blixard --json image list | jq "map(select(.name == \"$1\")) | length"; }
update() { in_flake blixard apply -f blixard.toml --restart; }

check_create() {
    blixard cluster drain n2
    in_flake blixard vm create web --flake .#web --port 8080:80 2>&1 | tee created
    blixard cluster drain n2 --undo
    grep -q 'boots from an image' created
    grep -q 'instead of web and 02:00:00:00:00:01' created
    blixard describe web | grep 'boots from an image'
    prints 'web web-var' field web 'spec.disks | map(.name) | join(" ")'
    eventually prints 1 page 1
    prints 'systemd nixos' guest web 'echo "$(cat /proc/1/comm) $(hostname)"'
    guest web 'grep "^/dev/vda /nix/store erofs ro" /proc/mounts; echo kept >/var/file; sync'
    BOOT=$(boot_id web)
}

check_wake_elsewhere() {
    blixard vm suspend web
    blixard cluster drain n1
    prints 1 page 1
    blixard cluster drain n1 --undo
    prints n2 field web node
    prints "$BOOT" boot_id web
}

check_migrate() {
    blixard vm migrate web --to n1
    prints "$BOOT" boot_id web
    prints 1 page 2
}

check_fork() {
    local address
    blixard vm fork web copy --with-memory
    prints 'copy kept' guest copy 'echo "$(hostname) $(cat /var/file)"'
    address=$(field copy address)
    # networkd has a lease for the old address.
    eventually prints "$address" guest copy 'sed -n "s/^ADDRESS=//p" /run/systemd/netif/leases/*'
    prints "$address" guest copy 'ip -4 -o address show eth0 | awk -F "[ /]+" "{ print \$4 }"'
    prints 1 guest web "wget -qO- http://$address"
    blixard vm restart copy --now
    prints copy guest copy hostname
    differs "$(guest web 'cat /etc/machine-id')" guest copy 'cat /etc/machine-id'
    blixard vm delete copy --purge
}

check_update() {
    local version
    echo 'ports = [{ listen = 8080, to = 80 }]' >>flake/blixard.toml
    for version in 2 3; do
        write_flake "$version"
        update
        eventually prints "$version" page 1
    done
    prints kept guest web 'cat /var/file'
    BOOT=$(boot_id web)
    update
    prints 3 versions web-flake
    prints "$BOOT" boot_id web
}

check_rollback() {
    blixard vm update web --image web-flake:1 --restart
    eventually prints 1 page 1
    prints kept guest web 'cat /var/file'
}

check_drain() {
    local node
    node=$(field web node) BOOT=$(boot_id web)
    blixard cluster drain "$node"
    eventually differs "$node" field web node
    prints "$BOOT" boot_id web
    blixard cluster drain "$node" --undo
}

check_refusals() {
    refuses 'ignores ssh_keys' blixard vm update web --env A=b
    refuses 'ignores ssh_keys' in_flake blixard vm create other --flake .#web --env A=b
    refuses 'needs the disks NAME-var' blixard volume detach web-var --restart
    refuses 'needs the disks NAME-var' blixard vm create other --image web-flake
    write_flake 4 'preStart = "true";'
    refuses '`microvm.preStart`, which an image cannot express' update
}

check_secrets_and_mounts() {
    write_flake 4
    echo hidden | blixard secret create token
    in_flake blixard vm update web --flake .#web --secret-file token --restart
    eventually prints 4 page 1
    prints hidden guest web 'cat /run/secrets/token'
    blixard volume create extra --size 1
    blixard volume attach extra web --mount /extra
    guest web 'echo more >/extra/file'
    blixard vm restart web
    prints more guest web 'cat /extra/file'
}

check_snapshot_across_update() {
    blixard vm snapshot create web before
    write_flake 5
    in_flake blixard vm update web --flake .#web --restart
    eventually prints 5 page 1
    prints more guest web 'cat /extra/file'
    blixard vm fork web old --snapshot before
    eventually prints 4 guest old 'cat /run/index.html'
    blixard vm delete old --purge
    blixard vm stop web
    blixard vm snapshot restore web before
    eventually prints 4 page 1
    in_flake blixard vm update web --flake .#web --restart
    eventually prints 5 page 1
}

check_trash() {
    blixard vm stop web
    write_flake 55
    in_flake blixard vm update web --flake .#web
    blixard vm delete web 2>&1 | tee deleted
    prints 0 awk '/Not deleting.*: web[,.]/ { n++ } END { print n + 0 }' deleted
    blixard trash restore web
    blixard vm start web
    eventually prints '55 kept' guest web 'echo "$(cat /run/index.html) $(cat /var/file)"'
    blixard vm delete web
    blixard trash restore web
    blixard vm start web
    write_flake 6
    in_flake blixard vm update web --flake .#web --restart
    eventually prints '6 kept' guest web 'echo "$(cat /run/index.html) $(cat /var/file)"'
}

check_backup() {
    blixard backup create nightly --schedule '0 0 29 2 *'
    blixard backup run nightly
    blixard backup restore web --as restored
    eventually prints '6 kept' guest restored 'echo "$(cat /run/index.html) $(cat /var/file)"'
    blixard vm delete restored --purge
}

check_gitops() {
    local version
    git init -q -b main repository
    for version in 8 9; do
        write_flake "$version"
        cp flake/{flake.nix,flake.lock,kernel,initrd,bootstrap} repository
        printf '[[vm]]\nname = "synced"\nflake = ".#web"\n' >repository/vms.toml
        git -C repository add .
        git -C repository -c user.name=test -c user.email=test@example.com commit -qm "Serve $version"
        if ((version == 8)); then blixard gitops add vms "file://$WORK/repository"; else blixard gitops sync vms; fi
        eventually prints "$version" guest synced 'cat /run/index.html'
    done
    prints 2 versions synced-flake
    blixard gitops delete vms
    blixard vm delete synced --purge
}

check_deployment() {
    local replicas
    printf '[[deployment]]\nname = "site"\nreplicas = 2\ntemplate = { flake = ".#web", health.port = 80 }\n' >flake/site.toml
    in_flake blixard apply -f site.toml
    write_flake 7
    in_flake blixard apply -f site.toml
    prints 2 versions site-flake-replica
    write_flake 7 'volumes = [{ image = "log.img"; size = 64; mountPoint = "/log"; label = "log"; }];'
    in_flake blixard apply -f site.toml
    mapfile -t replicas < <(blixard --json deployment show site | jq -r '.vms[]')
    prints "7 ${replicas[0]}" guest "${replicas[0]}" 'echo "$(cat /run/index.html) $(hostname)"'
    differs "$(guest "${replicas[0]}" 'cat /etc/machine-id')" guest "${replicas[1]}" 'cat /etc/machine-id'
    blixard deployment delete site
}

check_names() {
    local log='{ image = "log.img"; size = 64; mountPoint = "/log"; label = "log"; }'
    local var='{ image = "var.img"; size = 64; mountPoint = "/var"; label = "var"; }'
    write_flake 1
    in_flake blixard vm create order --flake .#web
    guest order 'echo kept >/var/file; sync'
    write_flake 1 "volumes = [$log $var];"
    in_flake blixard vm update order --flake .#web --restart
    eventually prints kept guest order 'cat /var/file'
    blixard vm delete order --purge
    write_flake 1 "volumes = [$var ${var/var.img/b/var.img}];"
    refuses 'would both be the disk' in_flake blixard vm create mine --flake .#web
    write_flake 1
    head -c 1M /dev/zero >mine.raw
    blixard image import mine-flake mine.raw
    refuses 'not built from a flake' in_flake blixard vm create mine --flake .#web
}

check_package() {
    blixard function deploy hello 'flake:./flake#hello'
    prints '"from a package"' blixard function invoke hello
    blixard function deploy hello 'flake:./flake#hello'
    prints 1 versions hello-fn
    blixard image build tools --flake ./flake#hello
    blixard vm create tools --image tools -- sleep 1000
    guest tools 'test -x /bin/bootstrap'
    blixard vm delete tools --purge
}

check_conversion() {
    write_flake 7 'kernel = ./kernel; shares = [ ]; initrdPath = ./initrd; standIn = null;
        volumes = [{ image = "var.img"; size = 64; mountPoint = "/var"; label = "var"; }];'
    in_flake blixard vm create old --flake .#web --boot runner
    guest old 'echo converted >/file; sync'
    write_flake 7
    in_flake blixard vm update old --flake .#web --dry-run 2>&1 | grep 'as it always has'
    in_flake blixard vm update old --flake .#web --boot image --restart
    prints converted guest old 'cat /var/file'
    blixard vm migrate old
}

check_failover() {
    [[ $(field web node) == n3 ]] || blixard vm migrate web --to n3
    guest web 'echo last >/var/file; sync'
    blixard vm snapshot create web published
    kill_node 3
    eventually prints last guest web 'cat /var/file'
}

cat >flake/bootstrap <<'END'
#!/bin/sh
api=http://$AWS_LAMBDA_RUNTIME_API/2018-06-01/runtime/invocation
while id=$(wget -SqO /dev/null "$api/next" 2>&1 | grep -i request-id | cut -d: -f2 | tr -d ' \r'); do
    wget -qO /dev/null --post-data '"from a package"' "$api/$id/response"
done
END
write_flake 1
start_cluster 2
if [[ $LENGTH == long ]]; then
    join_node 3
    run_steps create refusals secrets_and_mounts snapshot_across_update trash backup deployment gitops names package conversion failover
else
    run_steps create wake_elsewhere migrate fork update rollback drain
fi
