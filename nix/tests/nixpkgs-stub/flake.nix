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
      tools = builtins.listToAttrs (map (name: { inherit name; value = "/usr"; }) [
        "bash" "cargo" "clippy" "coreutils" "e2fsprogs" "findutils" "fio" "gnugrep" "gnused" "gnutar" "iproute2"
        "jq" "libnbd" "makeWrapper" "nftables" "openssh" "rustc" "rustfmt" "shellcheck" "skopeo" "umoci"
        "util-linux" "xz" "zstd" "busybox" "diffutils" "kmod" "slirp4netns" "virtiofsd" "ceph" "curl" "lz4" "gitMinimal"
      ]);
      pkgs = tools // {
        inherit (self) lib;
        pkgsStatic = pkgs;
        stdenv.hostPlatform.system = "x86_64-linux";
        glibc.bin = "/usr";
        qemu_kvm = { outPath = "/usr"; override = fake "qemu"; };
        linuxPackages.kernel = fake "linux" { } // { modDirVersion = "0"; };
        aggregateModules = fake "modules";
        linkFarm = fake;
        mkShell = fake "shell";
        runCommand = name: _: fake name;
        rustPlatform.buildRustPackage = package: fake package.pname package // package.passthru or { };
        testers.runNixOSTest = test: fake test.name test.testScript;
        writeText = builtins.toFile;
        writeShellScript = builtins.toFile;
      };
    in
    { lib = import ./lib.nix pkgs; legacyPackages.x86_64-linux = pkgs; };
}
