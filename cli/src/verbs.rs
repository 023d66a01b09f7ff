//! Gives every kind the verbs and flags that its own commands lack, and accepts `NAMESPACE/NAME` wherever a name goes.

mod actions;

use std::ffi::OsString;

use blixard_api::kinds::ALL;
use blixard_api::model::Name;
use blixard_api::resource::KindInfo;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory as _, value_parser};

use crate::kind::Kind;
use crate::{Arguments, input};
pub(crate) use actions::Shared;

/// The IDs of the added arguments. They differ from those of any command's own.
const SHOWN: &str = "shown";
const UPDATED: &str = "updated";
const SET: &str = "set-field";
const UNSET: &str = "unset-field";
const SELECTOR: &str = "label-selector";
pub(crate) const TIMEOUT: &str = "deletion-timeout";
const FILE: &str = "deleted-file";

/// The whole command tree.
pub(crate) fn command() -> Command {
    let root = Arguments::command();
    let namespace = root
        .get_arguments()
        .find(|it| it.get_id() == "namespace")
        .cloned()
        .unwrap_or_default()
        .short(None);
    keep_own_short(root, &namespace).mut_subcommands(|group| {
        match (group.get_name(), KindInfo::find(group.get_name())) {
            ("delete", _) => with_file(group).mut_subcommands(with_deletion_flags),
            ("get", _) => with_selector(group),
            (_, Some(kind)) => with_verbs(group, Kind(kind)),
            _ => group,
        }
    })
}

/// `exec -n` is released with another meaning, so there the namespace has only its long flag.
fn keep_own_short(command: Command, namespace: &Arg) -> Command {
    command.mut_subcommands(|it| {
        let has_own = it.get_arguments().any(|it| it.get_short() == Some('n'));
        if has_own {
            it.arg(namespace.clone())
        } else {
            keep_own_short(it, namespace)
        }
    })
}

fn is_verb(command: &Command, verb: &str) -> bool {
    command.get_name() == verb || command.get_all_aliases().any(|it| it == verb)
}

fn with_verbs(mut group: Command, kind: Kind) -> Command {
    let (word, name) = (group.get_name().to_owned(), |id| {
        Arg::new(id).value_name("NAME").required(true)
    });
    if group.find_subcommand("show").is_none() {
        let show = Command::new("show")
            .visible_alias("describe")
            .arg(name(SHOWN));
        let about = format!("Show one {} with all its fields", kind.0.name);
        group = group.subcommand(
            show.about(about)
                .after_help(format!("Example:\n  blixard {word} show web")),
        );
    }
    if group.find_subcommand("update").is_none() {
        let set = Arg::new(SET)
            .long("set")
            .value_name("FIELD=VALUE")
            .value_parser(input::label);
        let unset = Arg::new(UNSET).long("unset").value_name("FIELD");
        let update = Command::new("update").args([
            name(UPDATED).value_parser(value_parser!(Name)),
            set.action(ArgAction::Append).help(
                "Set a field, such as one of `show`; join nested names with dots. Repeatable",
            ),
            unset
                .action(ArgAction::Append)
                .help("Return a field to its default. Repeatable"),
        ]);
        let (about, example) = actions::update_help(kind);
        group = group.subcommand(
            update
                .about(about)
                .after_help(format!("Example:\n  blixard {word} update {example}")),
        );
    }
    group.mut_subcommands(|it| match (is_verb(&it, "delete"), is_verb(&it, "list")) {
        (true, _) => with_deletion_flags(it),
        (_, true) => with_selector(it),
        _ => it,
    })
}

fn with_deletion_flags(mut command: Command) -> Command {
    let lacks = |command: &Command, flag| {
        command
            .get_arguments()
            .all(|it| it.get_long() != Some(flag))
    };
    if lacks(&command, "yes") {
        command = command.arg(
            Arg::new("yes")
                .short('y')
                .long("yes")
                .action(ArgAction::SetTrue)
                .help("Do not ask for confirmation"),
        );
    }
    if lacks(&command, "timeout") && lacks(&command, crate::deadline::TIMEOUT) {
        let timeout = Arg::new(TIMEOUT)
            .long("timeout")
            .value_name("DURATION")
            .value_parser(input::seconds);
        command =
            command.arg(timeout.help("Wait this long for it to be gone; the deletion continues"));
    }
    command
}

fn with_selector(command: Command) -> Command {
    let selector = Arg::new(SELECTOR)
        .short('l')
        .long("selector")
        .value_name("KEY=VALUE")
        .value_delimiter(',');
    let help = "List only what has this label; VMs, deployments and nodes have labels. Repeatable";
    command.arg(
        selector
            .value_parser(input::label)
            .action(ArgAction::Append)
            .help(help),
    )
}

fn with_file(delete: Command) -> Command {
    let file = Arg::new(FILE)
        .short('f')
        .long("file")
        .alias("filename")
        .value_name("FILE")
        .value_parser(value_parser!(std::path::PathBuf));
    let help = "Delete what a file or directory of `blixard apply` declares; volumes, buckets and images stay";
    with_deletion_flags(delete.subcommand_required(false).arg(file.help(help)))
}

/// The names of the subcommands, and the matches of the last.
fn leaf(mut matches: &ArgMatches) -> (Vec<&str>, &ArgMatches) {
    let mut path = Vec::new();
    while let Some((name, inner)) = matches.subcommand() {
        path.push(name);
        matches = inner;
    }
    (path, matches)
}

/// A name cannot contain a slash, so clap's error identifies the argument that is `NAMESPACE/NAME`.
pub(crate) fn parse(mut words: Vec<OsString>) -> Result<ArgMatches, clap::Error> {
    let mut namespace = None::<String>;
    let matches = loop {
        let error = match command().try_get_matches_from(&words) {
            Ok(matches) => break matches,
            Err(error) => error,
        };
        let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
        let (argument, value) = (
            context(clap::error::ContextKind::InvalidArg),
            context(clap::error::ContextKind::InvalidValue),
        );
        let is_name = error.kind() == ErrorKind::ValueValidation && !argument.starts_with('-');
        let parts = value
            .split_once('/')
            .filter(|it| is_name && it.0.parse::<Name>().is_ok() && !it.1.contains('/'));
        match parts.zip(words.iter_mut().skip(1).find(|it| **it == *value)) {
            Some(((prefix, name), word))
                if namespace.get_or_insert_with(|| prefix.to_owned()) == prefix =>
            {
                *word = name.into();
            }
            _ => return Err(error),
        }
    };
    let is_explicit = matches.value_source("namespace") == Some(ValueSource::CommandLine);
    match (
        namespace,
        matches.get_one::<Name>("namespace").filter(|_| is_explicit),
    ) {
        (Some(prefix), Some(option)) if prefix != option.as_str() => Err(command().error(
            ErrorKind::ArgumentConflict,
            format!("the name is in namespace `{prefix}`, but --namespace is `{option}`"),
        )),
        (Some(prefix), None) => {
            words.insert(1, format!("--namespace={prefix}").into());
            command().try_get_matches_from(words)
        }
        _ => Ok(matches),
    }
}

/// The kinds, with those that others refer to last.
fn deletion_order() -> Vec<Kind> {
    let mut kinds = Vec::from_iter(ALL.iter().map(Kind));
    kinds.sort_by_key(|it| std::cmp::Reverse(it.0.stage));
    kinds
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(line: &str) -> Result<ArgMatches, clap::Error> {
        parse(line.split(' ').map(OsString::from).collect())
    }

    #[test]
    fn every_kind_has_the_same_verbs_and_flags() {
        command().debug_assert();
        for kind in ALL.iter().map(|it| it.name) {
            for verb in [
                "show shop/a",
                "update shop/a",
                "delete shop/a --yes --timeout 5s",
                "delete a -y -n shop",
                "list -l a=b -n shop",
            ] {
                let lines = [
                    format!("blixard {kind} {verb}"),
                    format!("blixard delete {kind} shop/a --yes --timeout 5s"),
                ];
                for line in lines {
                    let matches = run(&line).unwrap_or_else(|error| panic!("{line}: {error}"));
                    let shown = leaf(&matches).1.try_get_one::<String>(SHOWN).ok().flatten();
                    let namespace = matches.get_one::<Name>("namespace").map(Name::as_str);
                    assert!(
                        namespace == Some("shop") || shown.is_some_and(|it| it == "shop/a"),
                        "{line}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_slash_chooses_only_one_namespace_and_only_in_a_name() {
        for wrong in [
            "blixard vm stop a/b -n c",
            "blixard vm stop a/b/c",
            "blixard vm fork a/b c/d",
            "blixard vm migrate b --to a/c",
        ] {
            assert!(run(wrong).is_err(), "{wrong}");
        }
        let matches = run("blixard vm exec shop/web -- cat shop/web").unwrap();
        assert!(
            leaf(&matches)
                .1
                .get_raw("command")
                .unwrap()
                .eq(["cat", "shop/web"])
        );
    }

    /// Checks the subcommands and long flags of a command line. A word that is not a subcommand ends the path.
    fn check_advice(root: &Command, line: &str) -> Result<(), String> {
        let mut command = root;
        for word in line.split(' ').take_while(|it| *it != "--") {
            let is_literal =
                !word.is_empty() && word.chars().all(|it| it.is_ascii_lowercase() || it == '-');
            if let Some(flag) = word
                .strip_prefix("--")
                .filter(|it| is_literal && *it != "help")
            {
                let has = |it: &Arg| {
                    it.get_long() == Some(flag)
                        || it.get_all_aliases().is_some_and(|it| it.contains(&flag))
                };
                command
                    .get_arguments()
                    .chain(root.get_arguments())
                    .any(has)
                    .then_some(())
                    .ok_or(format!("no flag {word}"))?;
            } else if let Some(inner) = command.find_subcommand(word) {
                command = inner;
            } else if command.has_subcommands() && !word.starts_with('-') {
                return if is_literal {
                    Err(format!("no subcommand {word}"))
                } else {
                    Ok(())
                };
            }
        }
        Ok(())
    }

    #[test]
    fn every_command_that_a_message_recommends_exists() {
        let (root, top) = (
            command(),
            std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(".."),
        );
        let (mut pending, mut checked, mut wrong) = (
            Vec::from(["api", "cli", "manifest", "orchestrator"].map(|it| top.join(it))),
            0,
            Vec::new(),
        );
        while let Some(path) = pending.pop() {
            pending.extend(
                path.read_dir()
                    .into_iter()
                    .flatten()
                    .map(|it| it.unwrap().path()),
            );
            let Ok(file) = std::fs::File::open(&path).and_then(std::io::read_to_string) else {
                continue;
            };
            for advice in file
                .split(concat!("`blixard", " "))
                .skip(1)
                .filter_map(|it| it.split(['`', '\n']).next())
            {
                checked += 1;
                wrong.extend(
                    check_advice(&root, advice)
                        .err()
                        .map(|why| format!("{}: {advice}: {why}", path.display())),
                );
            }
        }
        assert!(checked > 100 && wrong.is_empty(), "{wrong:#?}");
    }
}
