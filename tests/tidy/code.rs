//! The rules of the house that no compiler checks: who may know whom, and what must not be there.
//!
//! A rule reads source text, comments and strings taken out, and names file and reason when it is
//! broken. The tables at the top are the rules; loosening one is a change of the architecture.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Words of code that a part of the house must not contain, and why.
const FORBIDDEN: [Rule; 14] = [
    Rule {
        within: "world/src/",
        words: &["blockcache", "glidefs"],
        except: &[],
        why: "world is below everything and knows none of it",
    },
    Rule {
        within: "blockcache/src/",
        words: &[
            "glidefs",
            "nbd",
            "Nbd",
            "NBD",
            "s3",
            "S3",
            "object_store",
            "tokio",
        ],
        except: &[],
        why: "the cache knows no front door and no store",
    },
    Rule {
        within: "glidefs/src/",
        words: &[
            "test_harness",
            "test_sim",
            "test_e2e",
            "io_uring",
            "object_store",
        ],
        except: &[],
        why: "the product does not lean on its tests, and meets the machine through world",
    },
    Rule {
        within: "world/src/",
        words: &["tokio"],
        except: &["world/src/linux", "world/src/sync"],
        why: "tokio is the edge: never in what the simulation runs",
    },
    Rule {
        within: "glidefs/src/",
        words: &["tokio", "axum", "hyper"],
        except: &[
            "glidefs/src/main.rs",
            "glidefs/src/daemon",
            "glidefs/src/api",
            "glidefs/src/cli",
            "glidefs/src/program",
            "glidefs/src/metrics",
        ],
        why: "tokio is the edge: never in the data path",
    },
    Rule {
        within: "",
        words: &["unsafe"],
        except: &[
            "benches/vhost-load/src/main.rs",
            "world/src/linux/ring.rs",
            "world/src/linux/ring/mapping.rs",
            "world/src/linux/heap.rs",
            "world/src/linux/idle.rs",
            "world/src/linux/store/rados/binding.rs",
            "doors/src/kernel/multicast.rs",
            "doors/src/image/confine.rs",
            "orchestrator/cluster/src/heap.rs",
            "orchestrator/vmm/src/qemu/jail.rs",
            "orchestrator/vmm/src/qemu/launcher.rs",
            "doors/src/ublk/driver.rs",
            "guest/src/kernel.rs",
            "guest/src/kernel/network.rs",
            "orchestrator/vmm/src/runner/loop_device.rs",
        ],
        why: "unsafe lives where the kernel reads our memory, and beside the heap",
    },
    Rule {
        within: "glidefs/src/",
        words: &["blockcache"],
        except: &[
            "glidefs/src/daemon",
            "glidefs/src/export",
            "glidefs/src/shard",
            "glidefs/src/sync",
        ],
        why: "front doors and the edge meet the cache through what is between",
    },
    Rule {
        within: "doors/src/",
        words: &["glidefs", "blockcache", "world", "tokio"],
        except: &[],
        why: "to the server, who brings an export to somebody else is a client like any other",
    },
    Rule {
        within: "orchestrator/",
        words: &[
            "test_harness",
            "test_sim",
            "test_e2e",
            "blockcache",
            "world",
        ],
        except: &[],
        why: "Blixard knows GlideFS by its API and its NBD socket alone",
    },
    Rule {
        within: "orchestrator/",
        words: &["redb", "openraft"],
        except: &["orchestrator/cluster/src/raft"],
        why: "raft.rs is the only door to consensus",
    },
    Rule {
        within: "volume/src/",
        words: &["tokio", "io_uring", "object_store"],
        except: &[],
        why: "the simulation runs this crate, so all I/O goes through world",
    },
    Rule {
        within: "nbd/src/",
        words: &["tokio", "io_uring"],
        except: &[],
        why: "the simulation runs this crate, so all I/O goes through world",
    },
    Rule {
        within: "orchestrator/service/",
        words: &["axum"],
        except: &["orchestrator/service/src/response.rs"],
        why: "the service is independent of its transports",
    },
    Rule {
        within: "orchestrator/",
        words: &["Qemu", "QemuFencing"],
        except: &[
            "orchestrator/vmm/",
            "orchestrator/src/daemon",
            "orchestrator/src/compat.rs",
            "orchestrator/service/src/lib.rs",
            "orchestrator/node/src/agent/guard/process.rs",
        ],
        why: "other modules use the hypervisor traits",
    },
];

/// The top-level modules of a crate, each with the modules that it and its tests may import.
type Layers = [(&'static str, &'static [&'static str])];

/// Lowest layer first. `compat` only re-exports, and is exempt.
const GLIDEFS: &Layers = &[
    ("backoff", &[]),
    ("control", &[]),
    ("scrub", &["control"]),
    ("config", &["scrub"]),
    ("metrics", &["control"]),
    ("operations", &["control"]),
    ("program", &["config"]),
    ("export", &["backoff", "control", "operations"]),
    ("sync", &["backoff", "export"]),
    (
        "shard",
        &["backoff", "control", "export", "operations", "sync"],
    ),
    ("switchboard", &["control", "export"]),
    ("api", &["config", "control", "metrics", "program"]),
    (
        "daemon",
        &[
            "api",
            "config",
            "control",
            "export",
            "program",
            "scrub",
            "shard",
            "switchboard",
        ],
    ),
    ("cli", &["api", "config", "control", "daemon", "program"]),
];

/// The internal crates, lowest layer first, each with those that it may depend on.
const ORCHESTRATOR: &Layers = &[
    ("runtime", &[]),
    ("state", &[]),
    ("vmm", &["runtime"]),
    ("cluster", &["runtime", "state"]),
    ("network", &["cluster", "runtime", "state", "vmm"]),
    ("node", &["cluster", "network", "runtime", "state", "vmm"]),
    (
        "service",
        &["cluster", "network", "node", "runtime", "state", "vmm"],
    ),
    (
        "server",
        &["cluster", "network", "node", "runtime", "service", "state"],
    ),
];

const NODE: &Layers = &[
    ("credentials", &[]),
    ("storage", &["credentials"]),
    ("volume_locks", &["guest"]),
    ("ceph", &[]),
    ("volumes", &["ceph", "storage"]),
    ("guest", &["storage"]),
    ("functions", &["credentials", "guest", "storage"]),
    ("logs", &["credentials", "storage"]),
    ("operations", &["agent", "guest"]),
    ("snapshots", &["agent", "storage"]),
    ("spares", &["agent", "guest", "operations"]),
    (
        "agent",
        &[
            "credentials",
            "guest",
            "operations",
            "snapshots",
            "spares",
            "storage",
            "volume_locks",
        ],
    ),
];
/// Files that stand above the modules.
const ROOTS: [&str; 5] = ["lib.rs", "main.rs", "compat.rs", "sim.rs", "sim/"];

/// What a file that calls itself pure must not contain besides its tests: nothing waits, and nobody
/// else is asked.
const IMPURE: [&str; 12] = [
    "async",
    "await",
    "spawn",
    "sleep",
    "World",
    "Store",
    "File",
    "RefCell",
    "Mutex",
    "Instant",
    "SystemTime",
    "fs",
];
/// These must go on calling themselves so.
const PURE: [&str; 10] = [
    "blockcache/src/index.rs",
    "blockcache/src/format/record.rs",
    "glidefs/src/export/open/decide.rs",
    "glidefs/src/export/read/sequential.rs",
    "nbd/src/handshake.rs",
    "glidefs/src/sync/plan.rs",
    "volume/src/map/merge.rs",
    "orchestrator/node/src/agent/plan.rs",
    "orchestrator/state/src/scheduler.rs",
    "orchestrator/state/src/lib.rs",
];

/// Crates that a crate may depend on, of ours.
const OURS: [(&str, &[&str]); 17] = [
    ("world", &[]),
    ("blockcache", &["world"]),
    ("volume", &["world", "blockcache"]),
    ("nbd", &["world"]),
    ("doors", &["glidefs-nbd"]),
    (
        "glidefs",
        &[
            "world",
            "blockcache",
            "glidefs-volume",
            "glidefs-nbd",
            "glidefs-doors",
        ],
    ),
    ("glidefs/client", &[]),
    ("glidefs/csi", &["glidefs-doors"]),
    ("guest", &[]),
    ("api", &["blixard-guest"]),
    (
        "orchestrator",
        &[
            "blixard-api",
            "blixard-guest",
            "glidefs-doors",
            "blixard-manifest",
        ],
    ),
    ("manifest", &["blixard-api", "blixard-guest"]),
    ("cli", &["blixard-api", "blixard-guest", "blixard-manifest"]),
    ("tests/harness", &["world"]),
    (
        "tests/sim",
        &[
            "world",
            "blockcache",
            "glidefs-volume",
            "glidefs-nbd",
            "glidefs",
        ],
    ),
    (
        "tests/e2e",
        &[
            "test-harness",
            "test-sim",
            "world",
            "blockcache",
            "glidefs-volume",
            "glidefs-nbd",
            "glidefs",
        ],
    ),
    // Above all: it measures the product from outside, and parts of it.
    (
        "benches",
        &[
            "world",
            "glidefs",
            "glidefs-nbd",
            "test-e2e",
            "test-harness",
            "test-sim",
            "blixard-api",
            "orchestrator",
        ],
    ),
];

const LINES_MAX: usize = 800;
/// Left-overs, in two halves so that this file does not contain them.
const LEFT_OVERS: [(&str, &str); 4] = [
    ("TO", "DO"),
    ("FIX", "ME"),
    ("XX", "X"),
    ("unimple", "mented!("),
];
const PROMISES: usize = 8;

struct Rule {
    within: &'static str,
    words: &'static [&'static str],
    except: &'static [&'static str],
    why: &'static str,
}

impl Rule {
    fn applies_to(&self, path: &str) -> bool {
        path.starts_with(self.within) && !self.except.iter().any(|part| path.starts_with(part))
    }

    fn broken_by(&self, code: &str) -> Option<&'static str> {
        let words: BTreeSet<&str> = words(code).collect();
        self.words.iter().copied().find(|word| words.contains(word))
    }
}

#[test]
fn layers_know_only_what_is_below_them() {
    let mut broken = Vec::new();
    for (path, text) in sources() {
        let code = code_of(&text);
        for rule in FORBIDDEN.iter().filter(|rule| rule.applies_to(&path)) {
            if let Some(word) = rule.broken_by(&code) {
                broken.push(format!("{path}: `{word}`: {}", rule.why));
            }
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

#[test]
fn manifests_point_downwards() {
    for (name, allowed) in OURS {
        let manifest = read(&root().join(name).join("Cargo.toml"));
        let dependencies = manifest
            .lines()
            .filter_map(|line| line.split_once(".workspace"));
        for (dependency, _) in dependencies {
            let directory = dependency
                .trim_start_matches("glidefs-")
                .trim_start_matches("blixard-")
                .replace("test-", "tests/");
            let is_ours = OURS.iter().any(|(ours, _)| *ours == directory);
            assert!(
                !is_ours || allowed.contains(&dependency),
                "{name} must not depend on {dependency}"
            );
        }
    }
}

#[test]
fn modules_of_glidefs_name_only_what_they_may() {
    check_imports("glidefs/src/", GLIDEFS);
    for (layer, (module, imports)) in GLIDEFS.iter().enumerate() {
        let is_below = |import: &&str| GLIDEFS[..layer].iter().any(|(it, _)| it == import);
        assert!(
            imports.iter().all(is_below),
            "{module} imports a higher layer"
        );
    }
}

#[test]
fn modules_of_the_orchestrator_import_only_what_they_may() {
    for (name, allowed) in ORCHESTRATOR {
        let manifest = read(&root().join(format!("orchestrator/{name}/Cargo.toml")));
        let internal = manifest
            .lines()
            .filter_map(|line| line.strip_prefix("orchestrator-")?.split(['.', ' ']).next());
        assert_eq!(
            internal.collect::<Vec<_>>(),
            *allowed,
            "orchestrator/{name}"
        );
    }
    check_imports("orchestrator/node/src/", NODE);
}

fn check_imports(directory: &str, layers: &Layers) {
    let mut broken = Vec::new();
    let mut met: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (path, text) in sources() {
        let Some(inside) = path.strip_prefix(directory) else {
            continue;
        };
        if ROOTS.iter().any(|root| inside.starts_with(root)) {
            continue;
        }
        let own = inside.split(['/', '.']).next().unwrap_or_default();
        let row = layers.iter().find(|(module, _)| *module == own);
        let (module, allowed) =
            row.unwrap_or_else(|| panic!("{path}: `{own}` is not in the table"));
        let used = met.entry(module).or_default();
        for named in modules_named(layers, inside, &code_of(&text)) {
            used.insert(named);
            if named != own && !allowed.contains(&named) {
                broken.push(format!("{path}: {own} must not name {named}"));
            }
        }
    }
    for &(module, allowed) in layers {
        let used = met.get(module);
        for allowed in allowed {
            if used.is_none_or(|used| !used.contains(allowed)) {
                broken.push(format!("{module} does not name {allowed}: strike it out"));
            }
        }
        assert!(used.is_some(), "no module {module}");
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

/// Top-level modules that a file names, by `crate::` or by going up.
fn modules_named(layers: &Layers, inside: &str, code: &str) -> BTreeSet<&'static str> {
    // The file of a module at the top is one below the root.
    let depth = inside.split('/').count();
    let code: String = code.split_whitespace().collect::<Vec<_>>().join(" ");
    let up = "super::".repeat(depth);
    let starts = ["crate::", up.as_str()];
    let mut named = BTreeSet::new();
    for start in starts {
        for (at, _) in code.match_indices(start) {
            let rest = &code[at + start.len()..];
            // `use crate::{a, b::{c}}`: what stands outside the inner braces.
            let list = match rest.strip_prefix('{') {
                Some(list) => outside_braces(list),
                None => rest
                    .split(|it: char| !(it.is_alphanumeric() || it == '_'))
                    .next()
                    .unwrap_or_default()
                    .to_owned(),
            };
            let first = list
                .split(',')
                .map(|item| item.split("::").next().unwrap_or_default().trim());
            let known = first.filter_map(|first| {
                layers
                    .iter()
                    .map(|(module, _)| *module)
                    .find(|module| *module == first)
            });
            named.extend(known);
        }
    }
    named
}

/// The text up to the brace that closes it, without what inner braces hold.
fn outside_braces(list: &str) -> String {
    let mut depth = 0_u32;
    let mut outside = String::new();
    for it in list.chars() {
        match it {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            _ if depth == 0 => outside.push(it),
            _ => {}
        }
    }
    outside
}

#[test]
fn pure_files_wait_for_nothing_and_ask_nobody() {
    let mut broken = Vec::new();
    let sources = sources();
    for named in PURE {
        let text = sources
            .get(named)
            .unwrap_or_else(|| panic!("no file {named}"));
        assert!(
            is_called_pure(text),
            "{named} does not call itself pure any more"
        );
    }
    let products = [
        "world/src/",
        "blockcache/src/",
        "glidefs/src/",
        "volume/src/",
        "nbd/src/",
        "api/src/",
        "orchestrator/",
    ];
    let pure = sources.iter().filter(|(path, text)| {
        products.iter().any(|it| path.starts_with(it)) && is_called_pure(text)
    });
    for (path, text) in pure {
        if let Some(word) = impure(text) {
            broken.push(format!("{path}: calls itself pure, and has `{word}`"));
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

/// "Pure" as a sentence of the module doc, without a "but"; what it says of other files in a list is
/// about those.
fn is_called_pure(text: &str) -> bool {
    let doc = text.lines().take_while(|line| line.starts_with("//!"));
    let doc = doc
        .map(|line| line.trim_start_matches("//!").trim())
        .filter(|line| !line.starts_with("- "))
        .collect::<Vec<_>>()
        .join(" ");
    let mut words = doc.split(' ');
    words.any(|word| ["Pure.", "Pure:", "Pure,", "Pure;"].contains(&word))
}

fn impure(text: &str) -> Option<&'static str> {
    let code = text.split("#[cfg(test)]\nmod tests {").next();
    let code = code_of(code.expect("split gives at least one part"));
    // These variants name a setting, and not the trait.
    let code = code
        .replace("DurabilityLevel::Store", "")
        .replace("DurabilitySetting::Store", "");
    let words: BTreeSet<&str> = words(&code).collect();
    IMPURE.into_iter().find(|word| words.contains(word))
}

#[test]
fn one_function_changes_the_phase_of_a_vm() {
    let assigns = |text: &str| {
        code_of(text.split("#[cfg(test)]").next().unwrap_or_default()).contains(".phase = ")
    };
    let found = sources().into_iter().filter(|(path, text)| {
        path.starts_with("orchestrator/") && lines_outside_tests(path, text) > 0 && assigns(text)
    });
    assert_eq!(
        Vec::from_iter(found.map(|it| it.0)),
        [""; 0],
        "use `Vm::handle`"
    );
}

#[test]
fn modules_are_named_by_their_files() {
    for (path, _) in sources() {
        assert!(!path.ends_with("/mod.rs"), "{path}: use foo.rs beside foo/");
    }
}

/// A module that is added between a `#[path]` and its `mod` loads that file again. Its own tests then never run.
#[test]
fn a_path_attribute_names_the_file_of_its_module() {
    for (path, text) in sources() {
        for rest in text.split("\n#[path = \"").skip(1) {
            let (file, rest) = rest.split_once('"').expect("a string");
            let code = code_of(rest);
            let module = words(&code).skip_while(|it| *it != "mod").nth(1);
            let stem = Path::new(file).file_stem().and_then(|it| it.to_str());
            assert_eq!(module, stem, "{path}");
        }
    }
}

#[test]
fn files_hold_one_idea() {
    for (path, text) in sources() {
        let lines = lines_outside_tests(&path, &text);
        assert!(
            lines <= LINES_MAX,
            "{path}: {lines} lines besides its tests; it holds two ideas"
        );
    }
}

#[test]
fn nothing_is_left_for_later() {
    let mut found = Vec::new();
    for (path, text) in sources() {
        for (first, second) in LEFT_OVERS {
            if text.contains(&format!("{first}{second}")) {
                found.push(format!("{path}: {first}{second}"));
            }
        }
        if code_of(&text).contains("todo!") {
            found.push(format!("{path}: a body that is still to be written"));
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// Who reads an error or the log has a shell before them: what to do next is a `glidefs` command in all of them, also in answers
/// of the API. docs/reference/http-api.md has the request for each.
#[test]
fn next_steps_are_commands() {
    let requests = ["GET", "PUT", "POST", "DELETE"].map(|method| format!("`{method} /api"));
    let mut found = Vec::new();
    for (path, text) in sources() {
        let lines = text.lines().map(str::trim_start);
        for line in lines.filter(|line| !line.starts_with("//")) {
            if requests.iter().any(|request| line.contains(request)) {
                found.push(format!("{path}: {line}"));
            }
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn every_dependency_says_why_it_is_here() {
    let manifest = read(&root().join("Cargo.toml"));
    let section = section(&manifest, "[workspace.dependencies]");
    let lines = section.lines().map(str::trim);
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let is_ours = line.contains("{ path = ");
        let has_reason = line
            .rsplit_once(" # ")
            .is_some_and(|(_, reason)| !reason.trim().is_empty());
        assert!(is_ours || has_reason, "no reason: {line}");
    }
}

/// `docs/internals/promises.md` has one heading per promise and names tests as `path::function`.
#[test]
fn every_promise_names_tests_that_exist() {
    let promises = read(&root().join("docs/internals/promises.md"));
    let sections: Vec<&str> = promises.split("\n## ").skip(1).collect();
    let promised: Vec<&&str> = sections
        .iter()
        .filter(|it| it.starts_with(char::is_numeric))
        .collect();
    assert_eq!(promised.len(), PROMISES, "every promise has its heading");
    for section in sections {
        let title = section.lines().next().unwrap_or_default();
        let tests: Vec<&str> = section
            .split('`')
            .filter(|word| word.contains(".rs::"))
            .collect();
        assert!(
            !title.starts_with(char::is_numeric) || !tests.is_empty(),
            "promise `{title}` names no test"
        );
        for test in tests {
            let (path, function) = test.split_once("::").expect("filtered above");
            let function = function
                .rsplit("::")
                .next()
                .expect("split gives at least one part");
            let file = root().join(path);
            assert!(file.is_file(), "promise `{title}`: no file {path}");
            let is_there = read(&file).contains(&format!("fn {function}("));
            assert!(is_there, "promise `{title}`: no test {function} in {path}");
        }
    }
}

#[test]
fn planted_violations_are_found() {
    let unsafe_rule = &FORBIDDEN[5];
    let code = code_of("fn f() { /* unsafe */ let s = \"unsafe\"; } // unsafe");
    assert_eq!(unsafe_rule.broken_by(&code), None);
    let code = code_of("fn f() { let quote = '\"'; unsafe { g() } }");
    assert_eq!(unsafe_rule.broken_by(&code), Some("unsafe"));
    assert_eq!(unsafe_rule.broken_by("#![deny(unsafe_code)]"), None);
    let code = code_of("let a = r#\"a \" unsafe \"#; struct A<'a>(&'a u8);");
    assert_eq!(unsafe_rule.broken_by(&code), None);
    let cache_rule = &FORBIDDEN[1];
    assert!(cache_rule.applies_to("blockcache/src/log.rs"));
    assert_eq!(cache_rule.broken_by("use tokio::time;"), Some("tokio"));
    let named = |inside, code| {
        modules_named(GLIDEFS, inside, code)
            .into_iter()
            .collect::<Vec<_>>()
    };
    assert_eq!(named("nbd/conn.rs", "use crate::shard::Shard;"), ["shard"]);
    assert_eq!(
        named("nbd/conn.rs", "use crate::{api::{sync}, cli};"),
        ["api", "cli"]
    );
    assert_eq!(named("nbd/conn.rs", "super::super::sync::plan()"), ["sync"]);
    assert_eq!(named("nbd/conn.rs", "super::sync::plan()"), [""; 0]);
    let pure = "//! Decides. Pure: no more.\nfn f() {}\n";
    assert!(is_called_pure(pure) && impure(pure).is_none());
    assert!(!is_called_pure("//! Pure but for a look.\n"));
    assert!(!is_called_pure(
        "//! Acts.\n//!\n//! - `a`: decides. Pure.\n"
    ));
    assert_eq!(impure("//! Pure.\nasync fn f() {}\n"), Some("async"));
    assert_eq!(
        impure("//! Pure.\n#[cfg(test)]\nmod tests {\nasync\n}\n"),
        None
    );
    let text = "a\nb\n#[cfg(test)]\nmod tests {\n}\n";
    assert_eq!(lines_outside_tests("x/src/a.rs", text), 2);
    assert_eq!(lines_outside_tests("x/src/a/tests.rs", text), 0);
}

/// Every Rust file of the workspace, by its path from the root.
fn sources() -> BTreeMap<String, String> {
    let mut sources = BTreeMap::new();
    for part in [
        "world",
        "blockcache",
        "doors",
        "volume",
        "nbd",
        "api",
        "glidefs",
        "orchestrator",
        "cli",
        "benches",
        "tests/e2e",
        "tests/harness",
        "tests/sim",
        "tests/tidy",
    ] {
        collect(&root().join(part), &mut sources);
    }
    assert!(sources.len() > 20, "the sources were not found");
    sources
}

fn collect(folder: &Path, sources: &mut BTreeMap<String, String>) {
    for entry in std::fs::read_dir(folder).expect("a folder of the workspace") {
        let path = entry.expect("an entry").path();
        if path.is_dir() && !path.ends_with("target") {
            collect(&path, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let name = path.strip_prefix(root()).expect("below the root");
            sources.insert(name.display().to_string(), read(&path));
        }
    }
}

fn root() -> PathBuf {
    let tidy = Path::new(env!("CARGO_MANIFEST_DIR"));
    tidy.ancestors().nth(2).expect("the workspace").to_owned()
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn section<'a>(manifest: &'a str, title: &str) -> &'a str {
    let (_, rest) = manifest.split_once(title).expect("the section is there");
    rest.split("\n[")
        .next()
        .expect("split gives at least one part")
}

fn words(code: &str) -> impl Iterator<Item = &str> {
    code.split(|it: char| !(it.is_alphanumeric() || it == '_'))
}

/// Lines before the unit tests; a file of tests has none.
fn lines_outside_tests(path: &str, text: &str) -> usize {
    let is_tests =
        path.ends_with("/tests.rs") || path.contains("/tests/") || path.starts_with("tests/tidy/");
    if is_tests {
        return 0;
    }
    let code = text.split("#[cfg(test)]\nmod tests {").next();
    code.expect("split gives at least one part").lines().count()
}

/// The text without comments, strings and characters.
fn code_of(text: &str) -> String {
    let mut code = String::new();
    let mut rest = text;
    while let Some(next) = rest.chars().next() {
        let skipped = skipped(rest, code.chars().last());
        if skipped > 0 {
            code.push(' ');
            rest = &rest[skipped..];
        } else {
            code.push(next);
            rest = &rest[next.len_utf8()..];
        }
    }
    code
}

/// Length of the comment or literal that begins here; 0 where code goes on.
fn skipped(rest: &str, before: Option<char>) -> usize {
    let until = |end: &str, from: usize| {
        let found = rest[from..].find(end);
        found.map_or(rest.len(), |at| from + at + end.len())
    };
    if rest.starts_with("//") {
        return until("\n", 2);
    }
    if rest.starts_with("/*") {
        return until("*/", 2);
    }
    if rest.starts_with('"') {
        return string_length(rest);
    }
    let is_word = before.is_some_and(|it| it.is_alphanumeric() || it == '_');
    if rest.starts_with('r') && !is_word {
        let hashes = rest[1..].bytes().take_while(|byte| *byte == b'#').count();
        if rest[1 + hashes..].starts_with('"') {
            return until(&format!("\"{}", "#".repeat(hashes)), 2 + hashes);
        }
    }
    character_length(rest)
}

fn string_length(rest: &str) -> usize {
    let mut is_escaped = false;
    for (at, it) in rest.char_indices().skip(1) {
        match it {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '"' => return at + 1,
            _ => {}
        }
    }
    rest.len()
}

/// A character literal, not a lifetime: those have no closing quote.
fn character_length(rest: &str) -> usize {
    let mut letters = rest.char_indices().skip(1);
    if !rest.starts_with('\'') {
        return 0;
    }
    match (letters.next(), letters.next()) {
        (Some((_, '\\')), Some((at, it))) => {
            let after = at + it.len_utf8();
            rest[after..].find('\'').map_or(0, |end| after + end + 1)
        }
        (Some(_), Some((at, '\''))) => at + 1,
        _ => 0,
    }
}
