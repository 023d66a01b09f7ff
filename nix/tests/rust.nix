# The version that ../packages/rust.nix selects from a nixpkgs with the given toolchains.
{ default, versioned ? null }:
let
  inherit (((import ./nixpkgs-stub/flake.nix).outputs { self = { }; }).legacyPackages.x86_64-linux) lib;
  toolchain = version: { rustc = { inherit version; }; };
  pkgs = { inherit lib; rustPackages = toolchain default; }
    // lib.optionalAttrs (versioned != null) { rust_1_100.packages.stable = toolchain versioned; };
in
(import ../packages/rust.nix pkgs).rustc.version
