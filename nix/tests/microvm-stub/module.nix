# The microvm.nix options that manifest/src/nix reads, a runner that starts the host's QEMU without KVM, and a stand-in guest.
# The derivations use the host's tools, from `microvm.stubPath`, so they build only with `sandbox = false`.
{ config, lib, pkgs, ... }:
let
  build = name: environment: script: derivation (environment // {
    inherit name;
    system = "x86_64-linux";
    builder = "/bin/sh";
    # Without `exit`, bash replaces itself with the last command. Coreutils close their output before they exit, and Nix
    # kills a builder that has done so (NixOS/nix#1426).
    args = [ "-ec" "${script}\nexit" ];
    PATH = config.microvm.stubPath or "/usr/bin:/bin:/usr/sbin:/sbin";
  });
  tools = build "tools" { } ''
    mkdir -p $out/bin
    for name in bash cat cmp dd mkfs.ext4 qemu-system-x86_64 rm socat; do ln -s "$(command -v $name)" $out/bin; done
  '';
  writeShellScript = name: text: build name { text = "#!${tools}/bin/bash\n${text}"; } "printenv text >$out; chmod +x $out";
  linkFarm = name: links: build name { } ("mkdir $out\n" + lib.concatMapStrings (link: "ln -s ${link.path} $out/${link.name}\n") links);

  # Only the adapter for an image defines `storeOnDisk`.
  standIn = lib.optionalAttrs (config.microvm.standIn or null != null && config.microvm.storeOnDisk or false)
    (import ./stand-in.nix { inherit build config lib; inherit (cfg) volumes; });

  withDefaults = name: defaults: map (entry: lib.mkMerge [ defaults entry ]) (config.microvm.${name} or [ ]);
  cfg = {
    hypervisor = "qemu"; vcpu = 1; mem = 512; hotplugMem = 0; socket = "stub.sock"; preStart = ""; extraArgsScript = null;
    storeDisk = "/no-disk"; kernel = "/no-kernel"; initrdPath = "/no-initrd"; kernelParams = [ ]; interfaces = [ ]; devices = [ ];
    graphics.enable = false; firecracker.package = null; qemu = { machine = "microvm"; machineOpts = null; };
  } // config.microvm // standIn // {
    volumes = withDefaults "volumes" { autoCreate = true; fsType = "ext4"; label = null; mkfsExtraArgs = [ ]; };
    shares = withDefaults "shares" { readOnly = false; };
    forwardPorts = withDefaults "forwardPorts" { from = "host"; proto = "tcp"; host.address = ""; };
    vmHostPackages = pkgs // { inherit linkFarm writeShellScript; coreutils = tools; diffutils = tools; e2fsprogs = tools; };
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
    exec ${tools}/bin/qemu-system-x86_64 -M ${cfg.qemu.machine},accel=tcg,memory-backend=ram -smp ${toString cfg.vcpu} \
      -object memory-backend-memfd,id=ram,size=${toString cfg.mem}M,share=on \
      -nodefaults -no-reboot -display none -serial stdio -qmp unix:${cfg.socket},server=on,wait=off \
      -kernel ${cfg.kernel} -initrd ${cfg.initrdPath} -append ${lib.escapeShellArg "console=ttyS0 panic=-1 ${toString cfg.kernelParams}"} \
      ${toString (map disk cfg.volumes ++ map share cfg.shares)} $extra
  '';

  # Presses the power button and waits for QEMU to exit.
  shutdown = writeShellScript "microvm-shutdown" ''
    printf '{"execute": "%s"}\n' qmp_capabilities system_powerdown |
      ${tools}/bin/socat -t 600 - UNIX-CONNECT:${cfg.socket},shut-none
  '';
in
{
  # The stub of the module system lets only modules with options read `config`.
  options.services = { };
  config.microvm = lib.mkForce cfg;
}
