# The guest of flake-vm.nix, before and after its update.
# The test evaluates this twice, and needs the same derivations both times. `lib.nixosSystem` would add nixpkgs' revision.
{ nixpkgs, microvm }:
let
  configuration = page: {
    microvm = {
      mem = 1024;
      shares = [{ tag = "store"; source = "/nix/store"; mountPoint = "/nix/.ro-store"; }];
      volumes = [{ image = "var.img"; size = 256; mountPoint = "/var"; label = "var"; }];
      interfaces = [{ type = "tap"; id = "web"; mac = "02:00:00:00:00:01"; }];
    };
    services.nginx = {
      enable = true;
      virtualHosts.web.locations."/".return = "200 ${page}";
    };
    networking.hostName = "web";
    networking.firewall.allowedTCPPorts = [ 80 ];
    system.stateVersion = "26.05";
  };
  guest = page: import "${nixpkgs}/nixos/lib/eval-config.nix" {
    system = "x86_64-linux";
    modules = [ "${microvm}/nixos-modules/microvm" (configuration page) ];
  };
in
{ web = guest "first"; updated = guest "second"; }
