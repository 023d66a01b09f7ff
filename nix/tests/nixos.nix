# A configuration switch must restart blixardd, upgrade GlideFS in place and leave the guest running.
self: {
  name = "blixard";

  nodes.machine = {
    imports = [ self.nixosModules.default ];
    virtualisation = { cores = 2; memorySize = 3072; diskSize = 16384; };
    system.switch.enable = true;
    services.glidefs = {
      enable = true;
      settings = { cache.disk_size_gb = 1; storage.url = "file:///var/lib/glidefs/store"; };
    };
    services.blixard = { enable = true; settings.qemu.accelerator = "tcg"; };
    specialisation.changed.configuration = {
      services.glidefs.settings.log.format = "json";
      services.blixard.settings.labels.zone = "b";
    };
  };

  testScript = ''
    def main_pid(unit):
        return machine.succeed(f"systemctl show -P MainPID {unit}")

    def boot_id():
        return machine.wait_until_succeeds("blixard vm exec web -- cat /proc/sys/kernel/random/boot_id </dev/null")

    machine.wait_for_unit("glidefs.service")
    machine.succeed("glidefs status")
    machine.fail("runuser -u nobody -- glidefs status")
    machine.wait_until_succeeds("blixard nodes | grep ready")
    machine.succeed("blixard vm create web --image base")
    guest, glidefs, blixardd = boot_id(), main_pid("glidefs"), main_pid("blixardd")

    machine.succeed("/run/current-system/specialisation/changed/bin/switch-to-configuration test")
    machine.succeed("systemctl reload blixard-glidefs-upgrade")
    assert main_pid("blixardd") != blixardd
    assert main_pid("glidefs") == glidefs
    assert boot_id() == guest
    machine.succeed("blixard vm exec web -- sh -c 'echo data >/file && sync' </dev/null")
  '';
}
