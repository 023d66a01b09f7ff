# The packages of the flake and of its overlay.
pkgs:
let
  inherit (pkgs) lib;
  inherit (builtins.fromTOML (builtins.readFile ../../Cargo.toml)) workspace;

  # Leaves out the manual and the Nix files, so that editing them rebuilds nothing.
  src = lib.fileset.toSource {
    root = ../..;
    fileset = lib.fileset.unions (map (name: ../.. + "/${builtins.replaceStrings [ "/*" ] [ "" ] name}") (workspace.members ++ [ "Cargo.toml" "Cargo.lock" ]));
  };

  buildCrates = packageSet: crates: attributes: (import ./rust.nix packageSet).rustPlatform.buildRustPackage ({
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

  requirements = import ./requirements.nix pkgs;
  inherit (requirements) clientTools daemonTools;
  # Functions may bring programs that were linked on another distribution.
  functionLibraries = lib.makeLibraryPath [ pkgs.stdenv.cc.cc pkgs.zlib ];

  # `kernel`, `initrd` and `disk`. A build cannot ask Nix for the closure of the runtime's programs, so it gets a list.
  buildImage = agent: flavor: programs: pkgs.runCommand "blixard-${flavor}-image"
    {
      BLIXARD_IMAGE_CLOSURE = "${pkgs.closureInfo { rootPaths = map lib.getBin programs; }}/store-paths";
      BLIXARD_IMAGE_LIBRARIES = functionLibraries;
    } ''
    export PATH=${lib.makeBinPath (programs ++ requirements.toolsOf ([ "images" ] ++ lib.optional (flavor != "base") "functions"))}
    export SSL_CERT_FILE=${pkgs.cacert}/etc/ssl/certs/ca-bundle.crt
    bash ${../../manifest/src/image/base}/build.sh ${guestKernel}/vmlinuz ${guestKernel}/modules ${agent}/bin/blixard-guest $out ${flavor}
  '';
in
rec {
  # Not wrapped: `glidefs upgrade` executes argv[0] again.
  glidefs = buildCrates pkgs [ "glidefs" ] { pname = "glidefs"; };

  blixard-guest = buildCrates pkgs.pkgsStatic [ "blixard-guest" ] { pname = "blixard-guest"; };

  blixard =
    let
      images = pkgs.linkFarm "blixard-images" {
        base = blixard-base-image;
        nix = blixard-nix-image;
        provided = blixard-provided-image;
        python = blixard-python-image;
        sandbox = blixard-sandbox-image;
      };
      # The arguments of wrapProgram. scripts/nixos-like also applies them.
      wrappers = {
        blixard = [
          "--prefix" "PATH" ":" (lib.makeBinPath clientTools)
          "--set-default" "BLIXARD_IMAGES" "${images}"
          "--set-default" "BLIXARD_IMAGE_LIBRARIES" functionLibraries
        ];
        blixardd = [ "--suffix" "PATH" ":" (lib.makeBinPath ([ glidefs ] ++ daemonTools)) ];
      };
    in
    buildCrates pkgs [ "blixard" "orchestrator" ] {
      pname = "blixard";
      nativeBuildInputs = [ pkgs.makeWrapper ];
      postInstall = ''
        mkdir -p $out/share/blixard
        ln -s ${guestKernel} $out/share/blixard/guest-kernel
        ln -s ${glidefs}/bin/glidefs ${blixard-guest}/bin/blixard-guest $out/bin/
        wrapProgram $out/bin/blixard ${lib.escapeShellArgs wrappers.blixard}
        wrapProgram $out/bin/blixardd ${lib.escapeShellArgs wrappers.blixardd}
      '';
      passthru = { inherit guestKernel wrappers; tools = clientTools ++ daemonTools; };
    };

  blixard-base-image = buildImage blixard-guest "base" [ ];
  blixard-nix-image = buildImage blixard-guest "nix" [ pkgs.nix ];
  blixard-provided-image = buildImage blixard-guest "provided" [ pkgs.bash pkgs.curl ];
  blixard-python-image = buildImage blixard-guest "python" [ requirements.python3 ];
  blixard-sandbox-image = buildImage blixard-guest "sandbox"
    (with pkgs; [ bashInteractive curl gitMinimal iproute2 ncurses procps (python3.withPackages (it: [ it.pip ])) ]);
}
