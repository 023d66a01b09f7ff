# A microvm.nix VM boots from an image, and suspends, migrates, forks, updates and rolls back on two nodes.
{ self, nixpkgs, microvm }:
let
  guests = import ./flake-vm-guest.nix { inherit nixpkgs microvm; };
  describe = import ../../manifest/src/nix/system.nix {
    adapters.image = import ../../manifest/src/nix/image.nix;
    boot = "image";
    hypervisor = null;
  };

  flake = ''
    {
      inputs.nixpkgs = { url = "path:${nixpkgs}"; flake = false; };
      inputs.microvm = { url = "path:${microvm}"; flake = false; };
      outputs = { self, nixpkgs, microvm }: {
        nixosConfigurations = import ./guest.nix { inherit nixpkgs microvm; };
      };
    }
  '';

  keys = { AWS_ACCESS_KEY_ID = "blixard"; AWS_SECRET_ACCESS_KEY = "secret-for-the-test"; };

  node = { config, lib, nodes, ... }: {
    imports = [ self.nixosModules.blixard ];
    virtualisation = { cores = 2; memorySize = 6144; diskSize = 16384; };
    environment.etc."aws.env".text = lib.generators.toKeyValue { } (keys // {
      AWS_ENDPOINT_URL = "http://${nodes.store.networking.primaryIPAddress}:8333";
      AWS_ALLOW_HTTP = "true";
      AWS_EC2_METADATA_DISABLED = "true";
      AWS_REGION = "us-east-1";
    });
    services.blixard = {
      enable = true;
      environmentFile = "/etc/aws.env";
      settings = {
        listen = "${config.networking.primaryIPAddress}:7443";
        glidefs.store = "s3://blixard/store";
        cache.disk_size_gb = 4;
        qemu.accelerator = "tcg";
      };
      firewall = { interface = "eth1"; openCluster = true; openOverlay = true; };
    };
    # The script starts it once the bucket and the invitation exist.
    systemd.services.blixardd.wantedBy = lib.mkForce [ ];
  };
in
{
  name = "blixard-flake-vm";

  nodes.node1 = { lib, ... }: {
    imports = [ node ];
    # Without a network, Nix must find the images already built.
    virtualisation.additionalPaths = map (guest: (describe guest).output.path) (builtins.attrValues guests);
    nix.settings.substituters = lib.mkForce [ ];
    environment.etc."web/flake.nix".text = flake;
    environment.etc."web/guest.nix".source = ./flake-vm-guest.nix;
  };

  nodes.node2 = {
    imports = [ node ];
    nix.enable = false;
    services.blixard.credentials.invitation = "/root/invitation";
  };

  nodes.store = { pkgs, ... }: {
    virtualisation = { memorySize = 2048; diskSize = 16384; };
    networking.firewall.allowedTCPPorts = [ 8333 ];
    environment.systemPackages = [ pkgs.curl ];
    systemd.services.seaweedfs = {
      wantedBy = [ "multi-user.target" ];
      environment = keys;
      serviceConfig.StateDirectory = "seaweedfs";
      serviceConfig.ExecStart = toString [
        "${pkgs.seaweedfs}/bin/weed server -s3 -dir /var/lib/seaweedfs -ip 127.0.0.1 -ip.bind 0.0.0.0 -master.peers none"
        "-master.telemetry=false -master.volumeSizeLimitMB 256 -volume.max 48"
      ];
    };
  };

  testScript = ''
    import json
    import shlex

    # NixOS boots slowly on an emulated CPU.
    WAIT = "--timeout 10m"

    def blixard(command):
        return node1.succeed(f"cd /root/web && blixard {command} </dev/null")

    def guest(vm, script):
        return node1.wait_until_succeeds(f"blixard vm exec {vm} -- sh -c {shlex.quote(script)} </dev/null").strip()

    def boot_id():
        return guest("web", "cat /proc/sys/kernel/random/boot_id")

    def status(vm):
        return json.loads(blixard(f"--json vm show {vm}"))

    def placement():
        return status("web")["node"]

    def expect_page(text):
        node1.wait_until_succeeds(f"curl -fsS --max-time 120 http://192.168.1.1:8000 | grep -x {text}")

    start_all()
    store.wait_until_succeeds(
        "curl -fsS -X PUT --aws-sigv4 aws:amz:us-east-1:s3 -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD'"
        " --user ${keys.AWS_ACCESS_KEY_ID}:${keys.AWS_SECRET_ACCESS_KEY} http://127.0.0.1:8333/blixard"
    )
    node1.succeed("cp -rL /etc/web /root/web && chmod -R u+w /root/web && systemctl start blixardd")
    node1.wait_until_succeeds("blixard nodes | grep -w ready")
    invitation = blixard("cluster invite")
    node2.succeed(f"printf %s {shlex.quote(invitation)} >/root/invitation && systemctl start blixardd")
    node1.wait_until_succeeds("blixard nodes | grep node2 | grep -w ready")

    with subtest("create"):
        blixard("cluster drain node2")
        blixard(f"vm create web --flake .#web --port 8000:80 {WAIT}")
        blixard("cluster drain node2 --undo")
        assert "boots from an image" in blixard("describe web")
        expect_page("first")
        guest("web", "grep '^/dev/vdb /var ext4 ' /proc/mounts && echo kept >/var/file && sync")
        assert guest("web", "systemctl is-system-running --wait || systemctl --failed") == "running"
        boot = boot_id()

    with subtest("suspend, and wake on the node without Nix"):
        blixard(f"vm suspend web {WAIT}")
        blixard("cluster drain node1")
        expect_page("first")
        blixard("cluster drain node1 --undo")
        assert placement() == "node2"
        assert boot_id() == boot

    with subtest("live migration"):
        blixard(f"vm migrate web --to node1 {WAIT}")
        assert placement() == "node1"
        assert boot_id() == boot
        expect_page("first")

    with subtest("fork"):
        blixard(f"vm fork web copy --with-memory {WAIT}")
        assert guest("copy", "cat /var/file") == "kept"
        address = status("copy")["address"]
        guest("copy", f"ip -4 address | grep -F 'inet {address}/'")
        blixard(f"vm restart copy {WAIT}")
        assert guest("copy", "uname -n") == "copy"
        assert guest("copy", "cat /etc/machine-id") != guest("web", "cat /etc/machine-id")
        blixard("vm delete copy --purge")

    with subtest("update"):
        blixard(f"vm update web --flake .#updated --restart {WAIT}")
        expect_page("second")
        assert guest("web", "cat /var/file") == "kept"

    with subtest("rollback"):
        blixard(f"vm update web --image web-flake:1 --restart {WAIT}")
        expect_page("first")
        assert guest("web", "cat /var/file") == "kept"

    with subtest("drain"):
        source, boot = placement(), boot_id()
        blixard(f"cluster drain {source}")
        retry(lambda _: placement() != source)
        assert boot_id() == boot
        expect_page("first")
  '';
}
