# shellcheck shell=bash
# Configures Nix to work offline, and writes a flake for the stub of microvm.nix to `flake`. Source it after cluster.sh.
export HOME="$WORK" XDG_CONFIG_HOME="$WORK/config" XDG_CACHE_HOME=/nix/cache NIX_CONF_DIR="$WORK" NIX_USER_CONF_FILES='' NIX_REMOTE=local
echo '{"version": 2, "flakes": []}' >registry.json
cat >nix.conf <<END
experimental-features = nix-command flakes
flake-registry = $WORK/registry.json
build-users-group =
substituters =
sandbox = false
fsync-metadata = false
gc-reserved-space = 0
END

# The initrd of the base image boots any ext4 filesystem, even an empty one, and starts DHCP and the agent.
strip -o agent "$BIN/blixard-guest"
bash "$SOURCE/manifest/src/image/base/build.sh" "$BIN"/../guest-kernel/{vmlinuz,modules} agent flake
rm flake/disk
cp "$SOURCE/nix/templates/vm/blixard.toml" flake
cp -r "$SOURCE"/nix/tests/*-stub .
cat >flake/flake.nix <<END
{
  inputs.nixpkgs.url = "path:$WORK/nixpkgs-stub";
  inputs.microvm.url = "path:$WORK/microvm-stub";
  outputs = { self, nixpkgs, microvm }:
    let
      vm = options: nixpkgs.lib.nixosSystem {
        system = "x86_64-linux";
        modules = [ microvm.nixosModules.microvm { microvm = web // options; } ];
      };
      web = {
        # An image cannot express this, so these VMs get runners.
        preStart = "true";
        vcpu = 2;
        mem = 192;
        kernel = ./kernel;
        initrdPath = ./initrd;
        kernelParams = [ "quiet" ];
        volumes = [{ image = "data.img"; size = 64; mountPoint = "/"; label = "data"; }];
        interfaces = [{ type = "tap"; id = "web"; mac = "02:00:00:00:00:01"; }];
      };
    in {
      nixosConfigurations.web = vm { };
      nixosConfigurations.router = vm { interfaces = web.interfaces ++ web.interfaces; };
      nixosConfigurations.user = vm { interfaces = [ ]; };
      nixosConfigurations.shared = vm { shares = [{ source = "$WORK/flake"; mountPoint = "/mnt"; tag = "host"; }]; };
    };
}
END
in_flake() { env -C flake "$@"; }
