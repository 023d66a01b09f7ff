# Turns a microvm.nix system into an image: a directory with `kernel`, `initrd`, and the Nix store as `disk`.
# system.nix supplies the arguments.
#
# The node boots it with the store as /dev/vda and the volumes after it, in order. The last disk has the label CIDATA, and holds
# the guest agent and the VM's secret files and mounts.
{ system, lib, force, extend, architecture, dhcp }:
let
  inherit (builtins) any elem filter substring;
  declared = system.config.microvm;
  pkgs = system.pkgs or system._module.args.pkgs;
  inherit (extend system (lib.mkMerge [ store dhcp agent hostName machineId formatting growing ])) config;

  # The options that only a runner can carry out, each with its default.
  runnerOptions = {
    preStart = "";
    extraArgsScript = null;
    cpu = null;
    hugepageMem = false;
    initialBalloonMem = 0;
  } // {
    qemu = { "qemu.extraArgs" = [ ]; "qemu.machineOpts" = null; "qemu.pcieRootPorts" = [ ]; };
    cloud-hypervisor = { "cloud-hypervisor.extraArgs" = [ ]; "cloud-hypervisor.platformOEMStrings" = [ ]; };
    crosvm = { "crosvm.extraArgs" = [ ]; };
    firecracker = { "firecracker.extraArgs" = [ ]; "firecracker.extraConfig" = { }; "firecracker.cpu" = null; };
  }.${declared.hypervisor} or { };
  isSet = option: lib.attrByPath (lib.splitString "." option) runnerOptions.${option} declared != runnerOptions.${option};

  # The options that take effect, or that system.nix checks. microvm.nix itself defines those of the last line.
  appliedOptions = [
    "hypervisor" "vcpu" "mem" "volumes" "shares" "interfaces" "forwardPorts" "kernel" "initrdPath" "kernelParams" "machineId"
    "guest.enable" "optimize.enable" "registerClosure" "writableStoreOverlay" "storeOnDisk" "storeDiskType" "storeDiskErofsFlags"
    "storeDiskSquashfsFlags" "devices" "graphics.enable" "hotplugMem" "credentialFiles" "vsock.ssh.enable"
    "runner" "binScripts" "storeDisk" "bootDisk" "deploy.installOnHost" "deploy.sshSwitch" "deploy.rebuild"
  ] ++ builtins.attrNames runnerOptions;

  hasChunks = builtins.compareVersions (system.config.boot.kernelPackages.kernel.version or "5.15") "5.15" >= 0;
  store.microvm = {
    shares = force [ ];
    storeOnDisk = force true;
    # A node can move such chunks to where the previous version has them, and the object store compresses them.
    storeDiskErofsFlags = lib.mkIf hasChunks (lib.mkDefault [ "--chunksize=4096" ]);
    # microvm.nix allows forwarded ports only with QEMU's user-mode networking.
    forwardPorts = lib.mkIf (declared.hypervisor != "qemu" || !any (interface: interface.type == "user") declared.interfaces) (force [ ]);
  };

  # Nothing of Blixard is in the closure, so the guest always runs the agent of its node.
  agent = {
    boot.kernelModules = [ "vfat" "nls_cp437" "nls_iso8859-1" "virtio_console" "virtio_rng" "vmw_vsock_virtio_transport" ];
    services = lib.optionalAttrs (system.config ? services.blixard-guest) { blixard-guest.enable = force false; };

    systemd.services.blixard-seed = {
      description = "Blixard guest agent, secret files and mounts";
      wantedBy = [ "sysinit.target" ];
      before = [ "sysinit.target" ];
      wants = [ "dev-disk-by\\x2dlabel-CIDATA.device" ];
      # sops-nix deletes a /run/secrets that is not its own symlink.
      after = [ "dev-disk-by\\x2dlabel-CIDATA.device" "local-fs.target" "systemd-modules-load.service" "sops-install-secrets.service" ];
      path = [ pkgs.util-linux pkgs.e2fsprogs ];
      restartIfChanged = false;
      unitConfig.DefaultDependencies = false;
      serviceConfig = { Type = "oneshot"; RemainAfterExit = true; StandardError = "journal+console"; };
      script = ''
        seed=/run/blixard/seed
        mkdir -p $seed
        mount -t vfat -o ro,umask=077 /dev/disk/by-label/CIDATA $seed
        trap 'umount $seed' EXIT
        install $seed/blixard-guest /run/blixard/blixard-guest
        if [ -d $seed/secrets ]; then
          mkdir -p /run/secrets
          install -m 400 $seed/secrets/* /run/secrets
        fi
        if [ -f $seed/mounts.json ]; then
          cp $seed/mounts.json /run/blixard
          # After a failure, the node retries and reports the cause.
          /run/blixard/blixard-guest mount || true
        fi
      '';
    };

    systemd.services.blixard-guest = {
      description = "Blixard guest agent";
      wantedBy = [ "sysinit.target" ];
      after = [ "blixard-seed.service" ];
      before = [ "shutdown.target" ];
      conflicts = [ "shutdown.target" ];
      # Commands from `blixard vm exec` inherit this PATH. They administer the guest, so the unit has no sandbox.
      path = [ "/run/wrappers" "/run/current-system/sw" pkgs.e2fsprogs ];
      restartIfChanged = false;
      startLimitIntervalSec = 0;
      # The agent must also start when a failed mount has stopped the boot.
      unitConfig.DefaultDependencies = false;
      serviceConfig = {
        ExecStart = "/run/blixard/blixard-guest";
        Restart = "always";
        RestartSec = 1;
        KillMode = "process";
        OOMPolicy = "continue";
        IgnoreSIGPIPE = false;
      };
    };
  };

  # For a name from DHCP, hostnamed restores the one in /etc/hostname, and a fork or replica would lose its own.
  hostName.systemd.network.networks."00-blixard".dhcpV4Config.UseHostname = system.config.networking.hostName or "" == "";

  # microvm.nix derives the default from the host name, which forks and replicas share. The node puts one for each VM
  # in front of the kernel command line, so one that the flake chose comes later and wins.
  hasOwnMachineId = system.options.microvm.machineId.highestPrio or 1500 < 1500 && declared.machineId != null;
  machineId = if hasOwnMachineId then {
    microvm.kernelParams = [ "systemd.machine_id=${builtins.replaceStrings [ "-" ] [ "" ] declared.machineId}" ];
  } else {
    environment.etc.machine-id.enable = force false;
  };

  volumes = lib.imap0 (index: volume: volume // { disk = "vd${substring index 1 "bcdefghijklmnop"}"; }) declared.volumes;
  created = filter (volume: volume.autoCreate) volumes;
  # Each with the option that keeps mkfs from discarding the marker of `formatIfBlank`.
  filesystems = with pkgs; rec {
    ext4 = { package = e2fsprogs; arguments = [ "-E" "nodiscard" ]; };
    ext3 = ext4;
    ext2 = ext4;
    xfs = { package = xfsprogs; arguments = [ "-K" ]; };
    btrfs = { package = btrfs-progs; arguments = [ "-K" "-f" ]; };
    vfat = { package = dosfstools; arguments = [ "-I" ]; };
  };
  mkfs = volume: "${lib.getBin filesystems.${volume.fsType}.package}/bin/mkfs.${volume.fsType}";

  # In the initrd, which mounts volumes such as /var. systemd-makefs has no labels, and would format a damaged filesystem.
  formatting.boot.initrd.systemd = lib.mkIf (created != [ ]) {
    storePaths = map mkfs created ++ [ "${pkgs.diffutils}/bin/cmp" ];
    services.blixard-format = rec {
      description = "Format new Blixard volumes";
      # A volume that still has the marker must not be mounted, because the next boot formats it again.
      requiredBy = [ "sysroot.mount" ];
      after = map (volume: "dev-${volume.disk}.device") created;
      # Every fsck waits for this target, but only if a unit pulls it in.
      wants = after ++ [ "local-fs-pre.target" ];
      before = [ "local-fs-pre.target" "sysroot.mount" ];
      unitConfig.DefaultDependencies = false;
      serviceConfig = { Type = "oneshot"; RemainAfterExit = true; StandardError = "journal+console"; };
      script = formatIfBlank + lib.concatMapStrings
        (volume: ''
          format_if_blank ${volume.disk} ${mkfs volume} ${lib.escapeShellArgs (filesystems.${volume.fsType}.arguments
            ++ lib.optionals (volume.label != null) [ (if volume.fsType == "vfat" then "-n" else "-L") volume.label ]
            ++ volume.mkfsExtraArgs)}
        '')
        created;
    };
  };

  # A volume is blank if it starts with 4 MiB of zeros. A marker, which is erased before the first mount, tells an interrupted
  # format from damaged data. It is at five sevenths of the volume, where a new filesystem is unlikely to write.
  formatIfBlank = ''
    marker() { printf '%-512s' 'Blixard is formatting this volume'; }
    format_if_blank() {
      local disk=/dev/$1 sectors head at
      sectors=$(cat "/sys/block/$1/size")
      head=$((sectors < 8192 ? sectors : 8192)) at=$((sectors * 5 / 7))
      shift
      has_marker() { marker | ${pkgs.diffutils}/bin/cmp -s -n 512 "$disk" - $((at * 512)) 0; }
      ${pkgs.diffutils}/bin/cmp -s -n $((head * 512)) "$disk" /dev/zero || has_marker || return 0
      marker | dd of="$disk" bs=512 seek=$at conv=notrunc,fsync status=none
      dd if=/dev/zero of="$disk" bs=512 count=$((head < at ? head : at)) conv=notrunc,fsync status=none
      "$@" "$disk" </dev/null
      if has_marker; then dd if=/dev/zero of="$disk" bs=512 count=1 seek=$at conv=notrunc,fsync status=none; fi
    } >/dev/null
  '';

  # A filesystem follows when the flake raises the size of its volume.
  growing.fileSystems = builtins.listToAttrs (map
    (volume: { name = volume.mountPoint; value.autoResize = lib.mkDefault true; })
    (filter (volume: volume.mountPoint != null && elem volume.fsType [ "ext4" "xfs" "btrfs" ]) created));

  firewall = system.config.networking.firewall or { enable = false; };
  isBlocked = port: firewall.enable && !elem port firewall.allowedTCPPorts
    && !any (range: range.from <= port && port <= range.to) firewall.allowedTCPPortRanges;
in
{
  output = declared.vmHostPackages.linkFarm "blixard-image" [
    { name = "kernel"; path = "${config.microvm.kernel}/${config.system.boot.loader.kernelFile}"; }
    { name = "initrd"; path = config.microvm.initrdPath; }
    { name = "disk"; path = config.microvm.storeDisk; }
  ];
  # Unlike the runner's, it has no `panic=-1`, which would hide a failed boot in a loop of reboots.
  commandLine = toString config.microvm.kernelParams;
  shares = [ ];
  hasAgent = true;
  hasDhcp = true;
  isIgnored = option: !elem option appliedOptions;

  # What keeps the system from being an image. Each completes "the flake has".
  obstacles =
    map (option: "`microvm.${option}`") (filter isSet (builtins.attrNames runnerOptions))
    ++ map (share: "a share of ${share.source}") (filter (share: share.source != "/nix/store") declared.shares)
    ++ map (volume: "`serial` or `readOnly` on the volume ${volume.image}")
      (filter (volume: volume.serial or null != null || volume.readOnly or false) declared.volumes)
    ++ lib.optional (any (volume: volume.autoCreate) declared.volumes && !system.config.boot.initrd.systemd.enable)
      "volumes to format, but not `boot.initrd.systemd.enable`"
    ++ lib.optional (architecture != "x86_64") "the architecture ${architecture}";

  notes = map (port: "the guest's firewall does not list the forwarded port ${toString port}: add it to `networking.firewall.allowedTCPPorts`")
    (filter isBlocked (map (port: port.guest.port) declared.forwardPorts))
    ++ map (volume: "`direct` has no effect on the volume ${volume.image}") (filter (volume: volume.direct or false) declared.volumes);

  refusal =
    if builtins.length declared.volumes > 15 then "a VM has at most 15 volumes beside its store: remove some of `microvm.volumes`"
    else if any (volume: !(filesystems ? ${volume.fsType})) created then
      "Blixard creates only ${toString (builtins.attrNames filesystems)} filesystems: set `autoCreate = false` and format the volume in the guest"
    else null;
}
