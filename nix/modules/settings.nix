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

  # The keys of `[journal]` that both daemons have.
  journalBucket = {
    url = nullable types.str "A faster bucket for the journals of `store` durability, identical on all nodes.";
    endpoint = nullable types.str "Its S3 endpoint URL. Defaults to the store's.";
    region = nullable types.str "Its S3 region. Defaults to the store's.";
    allow_http = nullable types.bool "Allow an endpoint without TLS. Defaults to the store's setting.";
    # Not systemd credentials: those are copied once, and the server rereads these files when keys rotate.
    access_key_id_file = nullable runtimePath "File with its access key ID. Defaults to the store's credentials.";
    secret_access_key_file = nullable runtimePath "File with its secret access key.";
  };
  journalAssertions = service: journal: [
    {
      assertion = journal.url == null -> builtins.all (key: journal.${key} == null) (builtins.attrNames journalBucket);
      message = "services.${service}: the settings of the journal's bucket require `settings.journal.url`";
    }
    {
      assertion = (journal.access_key_id_file == null) == (journal.secret_access_key_file == null);
      message = "services.${service}: set both key files in `settings.journal`, or neither";
    }
  ];

  # services.glidefs creates this file, and services.blixard reads it.
  generatedToken = "/var/lib/glidefs/api-token";

  loadCredentials = files: lib.mapAttrsToList (name: file: "${name}:${file}") (withoutNulls files);

  # The port of an optional address, as a list.
  portsOf = address: lib.optional (address != null) (builtins.fromJSON (elemAt (match ".*:([0-9]+)" address) 0));
  firewallInterface = nullable types.str "Open the ports only on this interface, instead of on all.";
  onInterface = name: ports: if name == null then ports else { interfaces.${name} = ports; };
}
