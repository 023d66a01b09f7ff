# The packages of the flake and of its overlay.
pkgs:
let
  inherit (pkgs) lib;
  inherit (builtins.fromTOML (builtins.readFile ../../Cargo.toml)) workspace;

  # Leaves out the manual and the Nix files, so that editing them rebuilds nothing.
  src = lib.fileset.toSource {
    root = ../..;
    fileset = lib.fileset.unions (map (name: ../.. + "/${name}") (workspace.members ++ [ "Cargo.toml" "Cargo.lock" ]));
  };

  buildCrates = rustPlatform: crates: attributes: rustPlatform.buildRustPackage ({
    inherit src;
    inherit (workspace.package) version;
    cargoLock.lockFile = ../../Cargo.lock;
    cargoBuildFlags = map (crate: "--package=${crate}") crates;
    buildType = "packaged";
    # The tests need io_uring, root and network namespaces: see scripts/test.
    doCheck = false;
    meta = {
      license = lib.licenses.agpl3Only;
      mainProgram = attributes.pname;
      platforms = [ "x86_64-linux" ] ++ lib.optional (attributes.pname == "blixard-guest") "aarch64-linux";
    };
  } // attributes);

  inherit (pkgs.linuxPackages) kernel;
  guestKernel = pkgs.linkFarm "blixard-guest-kernel" {
    vmlinuz = "${kernel}/bzImage";
    modules = "${pkgs.aggregateModules [ (kernel.modules or kernel) ]}/lib/modules/${kernel.modDirVersion}";
  };

  # Without the applet links, which would shadow other tools.
  busybox = pkgs.linkFarm "busybox-static" { "bin/busybox" = "${pkgs.pkgsStatic.busybox}/bin/busybox"; };
  imageTools = [ busybox ] ++ (with pkgs; [ bash coreutils e2fsprogs findutils glibc.bin gnugrep gnused gnutar xz zstd ]);
  clientTools = imageTools ++ (with pkgs; [ openssh skopeo umoci util-linux ]);
  daemonTools = with pkgs; [ gitMinimal iproute2 lz4 nftables openssh qemu_kvm slirp4netns util-linux virtiofsd xz zstd ];
in
rec {
  # Not wrapped: `glidefs upgrade` executes argv[0] again.
  glidefs = buildCrates pkgs.rustPlatform [ "glidefs" ] { pname = "glidefs"; };

  blixard-guest = buildCrates pkgs.pkgsStatic.rustPlatform [ "blixard-guest" ] { pname = "blixard-guest"; };

  blixard = buildCrates pkgs.rustPlatform [ "blixard" "orchestrator" ] {
    pname = "blixard";
    nativeBuildInputs = [ pkgs.makeWrapper ];
    postInstall = ''
      mkdir -p $out/share/blixard
      ln -s ${guestKernel} $out/share/blixard/guest-kernel
      ln -s ${glidefs}/bin/glidefs ${blixard-guest}/bin/blixard-guest $out/bin/
      wrapProgram $out/bin/blixard --prefix PATH : ${lib.makeBinPath clientTools}
      wrapProgram $out/bin/blixardd --suffix PATH : ${lib.makeBinPath ([ glidefs ] ++ daemonTools)}
    '';
    passthru = { inherit guestKernel; tools = clientTools ++ daemonTools; };
  };

  # `kernel`, `initrd` and `disk`, for `blixard image import`.
  blixard-base-image = pkgs.runCommand "blixard-base-image" { } ''
    PATH=${lib.makeBinPath imageTools} bash ${../../cli/src/image/base}/build.sh \
      ${guestKernel}/vmlinuz ${guestKernel}/modules ${blixard-guest}/bin/blixard-guest $out
  '';
}
