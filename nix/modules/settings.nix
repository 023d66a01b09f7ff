# Option types, TOML output and firewall rules that both service modules use.
lib:
let
  inherit (lib) mkOption types;
  inherit (builtins) concatLists concatStringsSep elemAt isAttrs isList match toJSON;

  inline = value:
    if isList value then "[${concatStringsSep "," (map inline value)}]"
    else if isAttrs value then "{${concatStringsSep "," (lib.mapAttrsToList (key: it: "${toJSON key} = ${inline it}") value)}}"
    else toJSON value;
  tomlLines = path: value:
    if value == null then [ ]
    else if isAttrs value then concatLists (lib.mapAttrsToList (key: tomlLines (path ++ [ key ])) value)
    else [ "${concatStringsSep "." (map toJSON path)} = ${inline value}\n" ];
in
rec {
  # Uses dotted keys and no table headers, so that a start script can append a secret to any table.
  toTOML = settings: concatStringsSep "" (tomlLines [ ] settings);

  required = type: description: mkOption { inherit type description; };
  withDefault = type: default: description: mkOption { inherit type default description; };
  # Null leaves the key out, so the daemon's own default applies.
  nullable = type: withDefault (types.nullOr type) null;
  withoutNulls = lib.filterAttrs (_: value: value != null);

  socketAddress = types.strMatching "([0-9.]+|[[].+]):[0-9]+";
  # Rejects path literals, which Nix would copy to the world-readable store.
  runtimePath = lib.mkOptionType {
    name = "runtimePath";
    description = "quoted absolute path outside the Nix store";
    check = path: builtins.isString path && lib.hasPrefix "/" path && !lib.hasPrefix builtins.storeDir path;
    merge = lib.mergeEqualOption;
  };

  # services.glidefs creates this file, and services.blixard reads it.
  generatedToken = "/var/lib/glidefs/api-token";

  loadCredentials = files: lib.mapAttrsToList (name: file: "${name}:${file}") (withoutNulls files);

  # The port of an optional address, as a list.
  portsOf = address: lib.optional (address != null) (builtins.fromJSON (elemAt (match ".*:([0-9]+)" address) 0));
  firewallInterface = nullable types.str "Open the ports only on this interface, instead of on all.";
  onInterface = name: ports: if name == null then ports else { interfaces.${name} = ports; };
}
