# The part of nixpkgs.lib that this flake uses. Its module system applies defaults and rejects unknown options, but it
# checks no types, and the last definition of a value wins, whatever its priority.
pkgs:
with builtins;
let
  merge = old: new:
    if isAttrs old && isAttrs new && !(new ? outPath || new ? _override) then old // mapAttrs (key: merge (old.${key} or null)) new
    else if isList old && isList new then old ++ new
    # An option whose mkIf is false.
    else if isList old && new == { } then old
    else new;

  unwrapOverrides = value:
    value._override or (if isAttrs value && !(value ? outPath) then mapAttrs (_: unwrapOverrides) value else value);

  nixosDefaults = {
    boot.initrd.systemd.enable = true;
    system.boot.loader.kernelFile = "kernel";
    networking.nftables = { enable = false; flushRuleset = false; };
    nix = { enable = true; package = pkgs.nix; };
    systemd.package = pkgs.systemd;
  };

  applyOptions = options: values:
    let unknown = attrNames (removeAttrs values (attrNames options));
    in if unknown != [ ] then throw "unknown options: ${toString unknown}" else
    mapAttrs
      (key: option: if option ? _type then values.${key} or option.default else applyOptions option (values.${key} or { }))
      options;

  lib = rec {
    nixosSystem = { modules, system }:
      let
        load = module:
          if isPath module then load (import module)
          else if isFunction module then load (module { inherit config lib pkgs; })
          else concatMap load (module.imports or [ ]) ++ [ module ];
        # Modules that declare options may read `config`, but they see only the definitions of the other modules.
        parts = partition (module: module ? options) (concatMap load modules);
        values = unwrapOverrides (mkMerge ([ nixosDefaults ] ++ map (module: module.config or module) parts.wrong));
        options = mkMerge (catAttrs "options" parts.right);
        config = values // { services = mapAttrs (name: set: applyOptions set values.services.${name}) options.services; };
      in
      {
        inherit pkgs;
        config = unwrapOverrides (mkMerge ([ config ] ++ catAttrs "config" parts.right));
        extendModules = extra: nixosSystem { inherit system; modules = modules ++ extra.modules; };
      };

    mkOption = option: option // { _type = "option"; };
    mkEnableOption = _: mkOption { default = false; };
    mkDefault = value: value;
    mkOverride = _: value: { _override = value; };
    mkForce = mkOverride 50;
    mkIf = condition: value: if condition then value else { };
    mkMerge = foldl' merge { };

    attrByPath = path: default: set: if path == [ ] then set else if set ? ${head path} then attrByPath (tail path) default set.${head path} else default;
    concatMapStrings = function: list: concatStringsSep "" (map function list);
    escapeShellArg = text: "'${replaceStrings [ "'" ] [ "'\\''" ] text}'";
    escapeShellArgs = list: toString (map escapeShellArg list);
    fileset = { toSource = set: set.fileset; unions = map baseNameOf; };
    filterAttrs = keep: set: removeAttrs set (filter (key: !keep key set.${key}) (attrNames set));
    findFirst = matches: default: list: head (filter matches list ++ [ default ]);
    getAttrFromPath = path: set: foldl' (it: key: it.${key}) set path;
    getBin = package: package.bin or package;
    getLib = package: package.lib or package;
    hasPrefix = prefix: text: substring 0 (stringLength prefix) text == prefix;
    imap0 = function: list: genList (index: function index (elemAt list index)) (length list);
    licenses.agpl3Only = "AGPL-3.0-only";
    makeBinPath = packages: concatStringsSep ":" (map (package: "${package}/bin") packages);
    makeLibraryPath = packages: concatStringsSep ":" (map (package: "${package}/lib") packages);
    mapAttrsToList = function: set: attrValues (mapAttrs function set);
    optional = condition: value: optionals condition [ value ];
    optionalAttrs = mkIf;
    optionals = condition: list: if condition then list else [ ];
    optionalString = condition: text: if condition then text else "";
    removePrefix = prefix: text: substring (stringLength prefix) (stringLength text) text;
    splitString = separator: text: filter isString (split "[${separator}]" text);
    subtractLists = unwanted: filter (it: !elem it unwanted);
    toList = value: if isList value then value else [ value ];
    unique = foldl' (seen: it: seen ++ optional (!elem it seen) it) [ ];
    versionAtLeast = version: minimum: compareVersions version minimum >= 0;
  };
in
lib
