# The Rust toolchain of a nixpkgs that meets the workspace's `rust-version`: `rustPlatform`, `rustc`, `cargo` and so on.
pkgs:
let
  inherit (pkgs) lib;
  required = (builtins.fromTOML (builtins.readFile ../../Cargo.toml)).workspace.package.rust-version;
  # nixpkgs offers a new release under a name such as `rust_1_100` before it becomes the default.
  versioned = "rust_1_${builtins.elemAt (builtins.splitVersion required) 1}";
  candidates = [ pkgs.rustPackages ] ++ lib.optional (pkgs ? ${versioned}) pkgs.${versioned}.packages.stable;
  tooOld = throw ("GlideFS and Blixard need Rust ${required} or later, but this nixpkgs has ${pkgs.rustPackages.rustc.version}. "
    + "Update it to a current nixos-unstable, or use Blixard's own nixpkgs input without `follows` or the overlay.");
in
lib.findFirst (rust: lib.versionAtLeast rust.rustc.version required) tooOld candidates
