# The NixOS configurations of a flake from `blixard vm export-flake`, with stubs for its inputs.
let
  callFlake = inputs: file: let self = (import file).outputs (inputs // { inherit self; }); in self;
  nixpkgs = callFlake { } ./nixpkgs-stub/flake.nix;
  microvm = callFlake { } ./microvm-stub/flake.nix;
  blixard = callFlake { inherit nixpkgs; } ../../flake.nix;
in
file: (callFlake { inherit blixard microvm nixpkgs; } file).nixosConfigurations
