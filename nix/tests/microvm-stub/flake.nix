# Stands in for microvm.nix in the tests, together with ../nixpkgs-stub.
{
  outputs = _: { nixosModules.microvm = ./module.nix; };
}
