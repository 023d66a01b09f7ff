# The microvm.nix options that manifest/src/nix/runner.nix reads, and a runner that starts the host's QEMU without KVM.
# The derivations use the host's tools, so they build only with `sandbox = false`.
{ config, lib, pkgs, ... }:
let
  build = name: environment: script: derivation (environment // {
    inherit name;
    system = "x86_64-linux";
    builder = "/bin/sh";
    args = [ "-ec" script ];
    PATH = "/usr/bin:/bin";
  });
  writeShellScript = name: text: build name { text = "#!/bin/bash\n${text}"; } "printenv text >$out; chmod +x $out";

  withDefaults = name: defaults: map (entry: lib.mkMerge [ defaults entry ]) (config.microvm.${name} or [ ]);
  cfg = {
    hypervisor = "qemu"; vcpu = 1; mem = 512; hotplugMem = 0; socket = "stub.sock"; preStart = ""; extraArgsScript = null;
    kernel = "/no-kernel"; initrdPath = "/no-initrd"; kernelParams = [ ]; interfaces = [ ]; devices = [ ];
    graphics.enable = false; firecracker.package = null; qemu = { machine = "microvm"; machineOpts = null; };
  } // config.microvm // {
    volumes = withDefaults "volumes" { autoCreate = true; fsType = "ext4"; label = null; mkfsExtraArgs = [ ]; };
    shares = withDefaults "shares" { readOnly = false; };
    forwardPorts = withDefaults "forwardPorts" { from = "host"; proto = "tcp"; host.address = ""; };
    vmHostPackages = pkgs // { inherit writeShellScript; e2fsprogs = build "e2fsprogs" { } "mkdir $out; ln -s /sbin $out/bin"; };
    declaredRunner = build "microvm-qemu" { inherit run shutdown; } ''
      mkdir -p $out/bin $out/share/microvm
      ln -s $run $out/bin/microvm-run
      ln -s $shutdown $out/bin/microvm-shutdown
      echo qemu >$out/share/microvm/hypervisor
    '';
  };

  disk = { image, ... }: "-drive file=${image},format=raw,if=virtio";
  share = { socket, tag, ... }: "-chardev socket,id=${tag},path=${socket} -device vhost-user-fs-pci,chardev=${tag},tag=${tag}";
  run = writeShellScript "microvm-run" ''
    set -euo pipefail
    ${cfg.preStart}
    extra=$(${toString cfg.extraArgsScript})
    exec /usr/bin/qemu-system-x86_64 -M ${cfg.qemu.machine},accel=tcg,memory-backend=ram -smp ${toString cfg.vcpu} \
      -object memory-backend-memfd,id=ram,size=${toString cfg.mem}M,share=on \
      -nodefaults -no-reboot -display none -serial stdio -qmp unix:${cfg.socket},server=on,wait=off \
      -kernel ${cfg.kernel} -initrd ${cfg.initrdPath} -append ${lib.escapeShellArg "console=ttyS0 panic=-1 ${toString cfg.kernelParams}"} \
      ${toString (map disk cfg.volumes ++ map share cfg.shares)} $extra
  '';

  # Presses the power button and waits for QEMU to exit.
  shutdown = writeShellScript "microvm-shutdown" ''
    exec /usr/bin/perl -MIO::Socket::UNIX -e '
      $qmp = IO::Socket::UNIX->new("${cfg.socket}") or exit;
      print $qmp qq({"execute": "$_"}\n) for qw(qmp_capabilities system_powerdown);
      1 while <$qmp>'
  '';
in
{
  # The stub of the module system lets only modules with options read `config`.
  options.services = { };
  config.microvm = lib.mkForce cfg;
}
