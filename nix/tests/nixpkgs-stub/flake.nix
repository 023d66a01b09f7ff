# Stands in for nixpkgs in the tests. Text files are real; the other derivations cannot be built.
{
  outputs = { self }:
    let
      # Serializing the arguments forces their evaluation.
      fake = name: arguments: derivation {
        inherit name;
        system = "x86_64-linux";
        builder = "/bin/false";
        text = builtins.toJSON arguments;
      };
      tools = [
        "bash" "bashInteractive" "cacert" "ceph" "coreutils" "curl" "diffutils" "e2fsprogs" "findutils" "fio" "gitMinimal" "gzip"
        "gnugrep" "gnused" "gnutar" "iproute2" "jq" "kmod" "libnbd" "lz4" "makeWrapper" "ncurses" "nftables" "nix" "nodejs_26" "openssh" "procps"
        "shellcheck" "skopeo" "slirp4netns" "systemd" "umoci" "util-linux" "virtiofsd" "xz" "zlib" "zstd"
      ];
      # `prefix` maps the attribute path of a package to its directory.
      withPrefix = prefix:
        let
          lib = import ./lib.nix pkgs;
          pkgs = builtins.listToAttrs (map (name: { inherit name; value = prefix name; }) tools) // {
            inherit lib;
            pkgsStatic = pkgs // { busybox = prefix "pkgsStatic.busybox"; };
            stdenv = { hostPlatform.system = "x86_64-linux"; cc.cc = prefix "stdenv.cc.cc"; };
            glibc.bin = prefix "glibc.bin";
            OVMF.fd = prefix "OVMF.fd";
            python3.withPackages = select: builtins.deepSeq (select { awslambdaric = null; boto3 = null; pip = null; }) (prefix "python3");
            qemu_kvm = { outPath = prefix "qemu_kvm"; override = fake "qemu"; };
            linuxPackages.kernel = fake "linux" { } // { modDirVersion = "0"; };
            aggregateModules = fake "modules";
            closureInfo = fake "closure-info";
            linkFarm = name: links: if links ? "bin/busybox" then dirOf (dirOf links."bin/busybox") else fake name links;
            mkShell = fake "shell";
            runCommand = name: environment: script: fake name [ environment script ];
            # As in the pinned nixpkgs, the default Rust is too old.
            rustPackages.rustc.version = "1.99.1";
            rust_1_100.packages.stable = {
              cargo = prefix "cargo";
              clippy = prefix "clippy";
              rustc = { outPath = prefix "rustc"; version = "1.100.0"; };
              rustfmt = prefix "rustfmt";
              rustPlatform.buildRustPackage = package: fake package.pname package // package.passthru or { };
            };
            testers.runNixOSTest = test: fake test.name test.testScript;
            writeText = builtins.toFile;
            writeShellScript = builtins.toFile;
          };
        in
        { inherit lib; legacyPackages.x86_64-linux = pkgs; };
    in
    withPrefix (_: "/usr") // { inherit withPrefix; };
}
