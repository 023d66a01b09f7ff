# A NixOS guest of Blixard: virtio drivers, the serial console and the agent.
{ config, lib, pkgs, ... }:
let
  inherit (import ./settings.nix lib) required;
  cfg = config.services.blixard-guest;
in
{
  options.services.blixard-guest = {
    enable = lib.mkEnableOption "the Blixard guest agent";
    package = required lib.types.package "The guest agent package.";
  };

  config = lib.mkIf cfg.enable {
    boot.initrd.availableKernelModules = [ "virtio_pci" "virtio_blk" "virtio_net" ];
    # The agent uses a virtio port or vsock, depending on the hypervisor, so its unit depends on neither device.
    boot.kernelModules = [ "virtio_console" "virtio_rng" "vmw_vsock_virtio_transport" ];
    # A microvm.nix runner selects the console itself.
    boot.kernelParams = lib.optional (!(config ? microvm.hypervisor))
      (if pkgs.stdenv.hostPlatform.system == "aarch64-linux" then "console=ttyAMA0" else "console=ttyS0");

    systemd.services.blixard-guest = {
      description = "Blixard guest agent";
      wantedBy = [ "multi-user.target" ];
      # Commands from `blixard vm exec` inherit this PATH. They administer the guest, so the unit has no sandbox.
      path = [ "/run/wrappers" "/run/current-system/sw" ];
      # A restart would end the session that runs `nixos-rebuild`.
      restartIfChanged = false;
      startLimitIntervalSec = 0;
      serviceConfig = {
        ExecStart = "${cfg.package}/bin/blixard-guest";
        Restart = "always";
        RestartSec = 1;
        KillMode = "process";
        OOMPolicy = "continue";
        IgnoreSIGPIPE = false;
      };
    };
  };
}
