# A NixOS VM with the settings of a Blixard VM. The original image and the data on its volumes are not included.
# Start it with `blixard vm create NAME --flake .#NAME@CLASS@`, or without Blixard with `nix run`.
{
  # The flake URL of Blixard's source, such as "git+file:///home/me/blixard".
  inputs.blixard.url = "BLIXARD_URL";
  inputs.blixard.inputs.microvm.follows = "microvm";
  inputs.nixpkgs.follows = "blixard/nixpkgs";
  inputs.microvm.url = "github:microvm-nix/microvm.nix";
  inputs.microvm.inputs.nixpkgs.follows = "nixpkgs";

  outputs = { self, blixard, microvm, nixpkgs }:
    let
      # These values end up in the Nix store, which every user can read. Remove any secrets.
      vm = "@VM@";

      inherit (nixpkgs) lib;
      system = "${vm.architecture}-linux";

      configuration = {
        microvm = {
          inherit (vm) hypervisor;
          vcpu = vm.cpus;
          mem = vm.memory_mb;
          kernelParams = vm.kernel_params;
          # The root filesystem is in memory. Only volumes keep data across restarts.
          volumes = map ({ name, size_mb }: { image = "${name}.img"; size = size_mb; mountPoint = "/mnt/${name}"; }) vm.volumes;
          shares = lib.imap0 (index: { source, target, read_only }: {
            inherit source;
            mountPoint = target;
            readOnly = read_only;
            proto = "virtiofs";
            tag = "share${toString index}";
          }) vm.shares;
          # Blixard assigns its own tap device and MAC.
          interfaces = [{ type = if vm.has_network then "tap" else "user"; id = "vm0"; mac = "02:00:00:00:00:01"; }];
          forwardPorts = map ({ listen, to }: { host.port = listen; guest.port = to; }) vm.ports;
        };

        networking.hostName = builtins.head (builtins.split "[.]" vm.hostname);
        networking.firewall.allowedTCPPorts = map (port: port.to) vm.ports;
        services.blixard-guest.enable = true;
        services.openssh.enable = vm.ssh_keys != [ ];
        users.users.root.openssh.authorizedKeys.keys = vm.ssh_keys;

        # Add the command's package to `environment.systemPackages`.
        systemd.services.workload = lib.mkIf (vm.command != [ ]) {
          wantedBy = [ "multi-user.target" ];
          after = [ "network.target" ];
          path = [ "/run/current-system/sw" ];
          # A script, because systemd would expand `%` and `$` in the unit file.
          script = "exec env -- ${lib.escapeShellArgs (lib.mapAttrsToList (name: value: "${name}=${value}") vm.env ++ vm.command)}";
          serviceConfig = { Restart = "on-failure"; RestartSec = 2; };
        };

        system.stateVersion = "26.05";
      };

      # Without Blixard, user-mode networking and its port forwarding need QEMU.
      standalone.microvm = {
        interfaces = lib.mkIf (vm.hypervisor != "qemu" && !vm.has_network) (lib.mkForce [ ]);
        forwardPorts = lib.mkIf (vm.hypervisor != "qemu" || vm.has_network) (lib.mkForce [ ]);
      };

      nixos = lib.nixosSystem {
        inherit system;
        modules = [ microvm.nixosModules.microvm blixard.nixosModules.guest configuration ];
      };
    in
    {
      nixosConfigurations.${vm.name} = nixos;
      packages.${system}.default = (nixos.extendModules { modules = [ standalone ]; }).config.microvm.declaredRunner;
    };
}
