//! Translates a Dockerfile into stages of steps. Pure.

mod mount;

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::sandbox::{MountKind, Recipe, Stage, Step, expand};
use parse_dockerfile::{
    Command, Flag, FromInstruction, HealthcheckArguments, Instruction, JsonOrStringArray,
    RunInstruction, Source, UnescapedString,
};

type Variables = BTreeMap<String, String>;

struct Reader<'a> {
    /// The values that an `ARG` gets: from the user, and the defaults before the first `FROM`.
    given: &'a Variables,
    global: Option<Variables>,
    earlier: Vec<Draft>,
    current: Draft,
}

/// A stage, with what a later `FROM` of it continues from.
#[derive(Clone, Default)]
struct Draft {
    /// In lower case. An image that a `COPY --from` names is a stage too, but has no name or number.
    names: Vec<String>,
    stage: Stage,
    /// The variables so far, without those of the base image.
    known: Variables,
    shell: Vec<String>,
    healthcheck: Option<String>,
    /// It continues an earlier stage, and has no `CMD` of its own yet.
    inherits_cmd: bool,
}

pub(super) fn read(text: &str, given: &Variables, recipe: &mut Recipe) -> Result<(), String> {
    let text = text.replace("\r\n", "\n");
    let parsed = parse_dockerfile::parse(&text).map_err(|error| error.to_string())?;
    if parsed
        .parser_directives
        .escape
        .as_ref()
        .is_some_and(|it| it.value.value != '\\')
    {
        return Err(unsupported("another escape character"));
    }
    let mut reader = Reader {
        given,
        global: None,
        earlier: Vec::new(),
        current: Draft {
            known: platform_arguments(given),
            ..Draft::default()
        },
    };
    parsed
        .instructions
        .iter()
        .try_for_each(|it| reader.add(it))?;
    reader.earlier.push(std::mem::take(&mut reader.current));
    let last = match &recipe.target {
        Some(name) => reader
            .find(name)
            .ok_or_else(|| format!("it has no stage `{name}`"))?,
        None => reader.earlier.len() - 1,
    };
    recipe.healthcheck = reader.earlier[last]
        .healthcheck
        .take()
        .filter(|_| recipe.ready.is_none());
    recipe.stages = needed_stages(reader.earlier, last);
    let last = recipe.stages.pop().unwrap_or_default();
    (recipe.from, recipe.steps) = (last.from, last.steps);
    Ok(())
}

/// The arguments that Docker defines before the first `FROM`.
fn platform_arguments(given: &Variables) -> Variables {
    let parts = [
        ("PLATFORM", "linux/amd64"),
        ("OS", "linux"),
        ("ARCH", "amd64"),
        ("VARIANT", ""),
    ];
    let all = ["BUILD", "TARGET"].into_iter().flat_map(|side| {
        parts.map(|(part, default)| {
            let name = format!("{side}{part}");
            let value = given.get(&name).map_or(default, String::as_str);
            (name, value.to_owned())
        })
    });
    all.collect()
}

/// The stage `last`, after those that it needs files of. Their copies are renumbered.
fn needed_stages(drafts: Vec<Draft>, last: usize) -> Vec<Stage> {
    let mut needed = BTreeSet::from([last]);
    for (index, draft) in drafts.iter().enumerate().rev() {
        for step in &draft.stage.steps {
            if let (Step::CopyFrom { stage, .. }, true) = (step, needed.contains(&index)) {
                needed.insert(*stage);
            }
        }
    }
    let kept = drafts
        .into_iter()
        .enumerate()
        .filter(|it| needed.contains(&it.0));
    let mut stages = Vec::from_iter(kept.map(|it| it.1.stage));
    for step in stages.iter_mut().flat_map(|it| &mut it.steps) {
        if let Step::CopyFrom { stage, .. } = step {
            *stage = needed.range(..*stage).count();
        }
    }
    stages
}

impl Reader<'_> {
    fn add(&mut self, instruction: &Instruction<'_>) -> Result<(), String> {
        let step = match instruction {
            Instruction::From(it) => return self.begin_stage(it),
            Instruction::Arg(it) => Step::Arg(
                words(&it.arguments.value)?
                    .iter()
                    .filter_map(|it| self.argument(it))
                    .collect(),
            ),
            Instruction::Env(it) => Step::Env(pairs(&it.arguments.value)?),
            Instruction::Run(it) => self.run(it)?,
            Instruction::Copy(it) => return self.copy(&it.options, &it.src, &it.dest),
            Instruction::Add(it) if it.src.iter().all(is_plain_file) => {
                return self.copy(&it.options, &it.src, &it.dest);
            }
            Instruction::Add(_) => return Err(unsupported("ADD of a URL or archive")),
            Instruction::Workdir(it) => Step::Workdir(words(&it.arguments.value)?.join(" ")),
            Instruction::User(it) => Step::User(words(&it.arguments.value)?.concat()),
            Instruction::Cmd(it) => Step::Cmd(self.command(&it.arguments)),
            Instruction::Entrypoint(it) => Step::Entrypoint(self.command(&it.arguments)),
            Instruction::Shell(it) => {
                self.current.shell = strings(&it.arguments);
                return Ok(());
            }
            Instruction::Healthcheck(it) => {
                self.current.healthcheck = None;
                if let HealthcheckArguments::Cmd { arguments, .. } = &it.arguments {
                    let quoted = self
                        .command(arguments)
                        .into_iter()
                        .map(|it| format!("'{}' ", it.replace('\'', r"'\''")));
                    self.current.healthcheck = Some(quoted.collect());
                }
                return Ok(());
            }
            Instruction::Stopsignal(it) => Step::StopSignal(it.arguments.value.to_string()),
            Instruction::Volume(it) => Step::Volume(match &it.arguments {
                JsonOrStringArray::Json(paths) => strings(&paths.value),
                JsonOrStringArray::String(paths) => paths
                    .iter()
                    .map(|it| it.value.trim_matches('"').to_owned())
                    .collect(),
            }),
            // These only describe the image.
            Instruction::Expose(_) | Instruction::Label(_) | Instruction::Maintainer(_) => {
                return Ok(());
            }
            _ => return Err(unsupported("ONBUILD")),
        };
        if let Step::Arg(pairs) | Step::Env(pairs) = &step {
            for (key, value) in pairs {
                self.current
                    .known
                    .insert(key.clone(), expand(value, &self.current.known)?);
            }
        }
        // A new entrypoint drops the arguments that were meant for the old one.
        if matches!(step, Step::Cmd(_) | Step::Entrypoint(_))
            && std::mem::take(&mut self.current.inherits_cmd)
        {
            self.current.stage.steps.push(Step::Cmd(Vec::new()));
        }
        self.current.stage.steps.push(step);
        Ok(())
    }

    /// A stage that starts from an earlier one repeats its steps, which the build then finds in its cache.
    fn begin_stage(&mut self, from: &FromInstruction<'_>) -> Result<(), String> {
        let is_native = |flag: &&Flag<'_>| {
            let platform = flag
                .value
                .as_ref()
                .map(|it| it.value.trim_matches(['$', '{', '}']));
            flag.name.value == "platform"
                && matches!(
                    platform,
                    Some("linux/amd64" | "BUILDPLATFORM" | "TARGETPLATFORM")
                )
        };
        refuse(from.options.iter().filter(|it| !is_native(it)))?;
        let previous = std::mem::take(&mut self.current);
        match self.global {
            Some(_) => self.earlier.push(previous),
            None => self.global = Some(previous.known),
        }
        let image = expand(&from.image.value, self.global.get_or_insert_default())?;
        match self.find(&image) {
            Some(parent) => {
                self.current = Draft {
                    inherits_cmd: true,
                    ..self.earlier[parent].clone()
                }
            }
            None => {
                self.current.shell = vec!["/bin/sh".to_owned(), "-c".to_owned()];
                // Without a directory, steps would run in the user's home.
                let stage = &mut self.current.stage;
                (stage.from, stage.steps) = (image, vec![Step::Workdir(String::new())]);
                // A VM needs the kernel and the init of an image.
                if stage.from == "scratch" {
                    "base".clone_into(&mut stage.from);
                    stage.steps.push(Step::Scratch);
                }
            }
        }
        let number = self
            .earlier
            .iter()
            .filter(|it| !it.names.is_empty())
            .count()
            .to_string();
        self.current.names = [number]
            .into_iter()
            .chain(from.as_.as_ref().map(|it| it.1.value.to_lowercase()))
            .collect();
        Ok(())
    }

    fn find(&self, name: &str) -> Option<usize> {
        self.earlier
            .iter()
            .rposition(|it| it.names.contains(&name.to_lowercase()))
    }

    /// The stage of a `COPY --from`, which may also name an image.
    fn source_stage(&mut self, name: &str) -> Result<usize, String> {
        let name = expand(name, &self.current.known)?;
        if self.current.names.contains(&name.to_lowercase()) {
            return Err(format!(
                "COPY --from={name} names its own stage; name an earlier one"
            ));
        }
        let image = || {
            self.earlier
                .iter()
                .position(|it| it.names.is_empty() && it.stage.from == name)
        };
        if let Some(found) = self.find(&name).or_else(image) {
            return Ok(found);
        }
        let mut draft = Draft::default();
        draft.stage.from = name;
        self.earlier.push(draft);
        Ok(self.earlier.len() - 1)
    }

    fn argument(&self, word: &str) -> Option<(String, String)> {
        let (name, default) = word
            .split_once('=')
            .map_or((word, None), |it| (it.0, Some(it.1.to_owned())));
        let literal = |from: &Variables| from.get(name).map(|it| it.replace('$', r"\$"));
        Some((
            name.to_owned(),
            literal(self.given)
                .or(default)
                .or_else(|| literal(self.global.as_ref()?))?,
        ))
    }

    /// Adds the instruction's mounts, and returns the step that uses them.
    fn run(&mut self, run: &RunInstruction<'_>) -> Result<Step, String> {
        let value = |flag: &Flag<'_>| flag.value.as_ref().map(|it| it.value.to_string());
        let is_default = |flag: &Flag<'_>| {
            flag.name.value == "network" && value(flag).as_deref() == Some("default")
        };
        refuse(
            run.options
                .iter()
                .filter(|it| it.name.value != "mount" && !is_default(it)),
        )?;
        let mut mounts = Vec::new();
        for flag in run.options.iter().filter(|it| it.name.value == "mount") {
            let text = value(flag).unwrap_or_default();
            let added = self.add_mount(&text, mounts.len());
            mounts.push(added.map_err(|why| format!("RUN --mount={text}: {why}"))?);
        }
        self.current.stage.steps.extend(mounts);
        let command = match (&run.here_docs[..], &run.arguments) {
            ([], command) => self.command(command),
            ([input], Command::Shell(rest)) => {
                let script = here_document(rest.value.trim(), &input.value, input.expand);
                [self.current.shell.clone(), vec![script]].concat()
            }
            _ => return Err(unsupported("several here-documents in one instruction")),
        };
        Ok(Step::Run {
            command,
            user: None,
        })
    }

    /// Copies the files of a bind mount into the stage, and returns the mount's own step.
    fn add_mount(&mut self, text: &str, number: usize) -> Result<Step, String> {
        let (mut mount, from, source) = mount::parse(text)?;
        if mount.kind == MountKind::Bind {
            mount.id = number.to_string();
            let stage = from.map(|it| self.source_stage(&it)).transpose()?;
            let source = expand(&source, &self.current.known)?;
            let copy = copy_step(stage, source, mount.bind_source(), None, String::new());
            self.current.stage.steps.push(copy);
        }
        Ok(Step::Mount(mount))
    }

    fn command(&self, command: &Command<'_>) -> Vec<String> {
        match command {
            Command::Shell(text) => {
                let lines = text
                    .value
                    .lines()
                    .filter(|it| !it.trim_start().starts_with('#'));
                [
                    self.current.shell.clone(),
                    vec![
                        lines
                            .map(|it| it.trim_end().strip_suffix('\\').unwrap_or(it))
                            .collect(),
                    ],
                ]
                .concat()
            }
            Command::Exec(words) => strings(&words.value),
            _ => Vec::new(),
        }
    }

    fn copy(
        &mut self,
        options: &[Flag<'_>],
        sources: &[Source<'_>],
        target: &UnescapedString<'_>,
    ) -> Result<(), String> {
        refuse(
            options
                .iter()
                .filter(|it| !["chown", "chmod", "link", "from"].contains(&&*it.name.value)),
        )?;
        let option = |name| {
            Some(
                options
                    .iter()
                    .find(|it| it.name.value == name)?
                    .value
                    .as_ref()?
                    .value
                    .to_string(),
            )
        };
        let stage = option("from")
            .map(|it| self.source_stage(&it))
            .transpose()?;
        for source in sources {
            let Source::Path(source) = source else {
                return Err(unsupported("COPY of a here-document"));
            };
            let source = expand(source.value.trim_matches('"'), &self.current.known)?;
            let target = format!(
                "{}{}",
                target.value.trim_matches('"'),
                if sources.len() > 1 { "/" } else { "" }
            );
            let (owner, mode) = (option("chown"), option("chmod").unwrap_or_default());
            self.current
                .stage
                .steps
                .push(copy_step(stage, source, target, owner, mode));
        }
        Ok(())
    }
}

/// Without a stage, the source is in the build's directory.
fn copy_step(
    stage: Option<usize>,
    source: String,
    target: String,
    owner: Option<String>,
    mode: String,
) -> Step {
    match stage {
        Some(stage) => Step::CopyFrom {
            stage,
            source,
            target,
            owner,
            mode,
        },
        None => Step::Copy {
            digest: String::new(),
            source,
            target,
            owner: owner.unwrap_or_else(|| "0:0".to_owned()),
            mode,
        },
    }
}

/// The script for `RUN <<EOF COMMAND`. Without a command, the document itself is the script.
fn here_document(command: &str, document: &str, expands: bool) -> String {
    const END: &str = "BLIXARD_END_OF_DOCUMENT";
    let interpreter = document.strip_prefix("#!").and_then(|it| it.lines().next());
    match (command, interpreter) {
        ("", None) => document.to_owned(),
        // The script's commands must not read the script as their input.
        ("", Some(interpreter)) => format!("{interpreter} /dev/fd/3 3<<'{END}'\n{document}{END}"),
        _ if expands => format!("<<{END} {command}\n{document}{END}"),
        _ => format!("<<'{END}' {command}\n{document}{END}"),
    }
}

/// `NAME=VALUE...`, or the older `NAME VALUE`.
fn pairs(text: &str) -> Result<Variables, String> {
    let all = words(text)?;
    match all.split_first() {
        Some((name, value)) if !name.contains('=') => Ok([(name.clone(), value.join(" "))].into()),
        _ => all
            .iter()
            .map(|it| {
                it.split_once('=')
                    .map(|it| (it.0.to_owned(), it.1.to_owned()))
                    .ok_or_else(|| format!("ENV {text}: quote a value that has spaces"))
            })
            .collect(),
    }
}

/// Splits like a shell, and leaves a literal dollar sign as `\$` for [`expand`].
fn words(text: &str) -> Result<Vec<String>, String> {
    let (mut words, mut word, mut quote, mut rest) =
        (Vec::new(), None::<String>, None, text.chars());
    while let Some(next) = rest.next() {
        match (quote, next) {
            (None, ' ' | '\t') => words.extend(word.take()),
            (None, '"' | '\'') => quote = Some(next),
            (Some(open), _) if open == next => quote = None,
            (Some('\''), '$') => word.get_or_insert_default().push_str(r"\$"),
            (None | Some('"'), '\\') => {
                let escaped = rest.next().unwrap_or('\\');
                let keeps_backslash =
                    escaped == '$' || quote.is_some() && !"\"\\".contains(escaped);
                word.get_or_insert_default()
                    .extend(keeps_backslash.then_some('\\').into_iter().chain([escaped]));
            }
            _ => word.get_or_insert_default().push(next),
        }
    }
    words.extend(word);
    quote.map_or(Ok(words), |_| {
        Err(format!("`{text}` lacks a closing quote"))
    })
}

fn is_plain_file(source: &Source<'_>) -> bool {
    matches!(source, Source::Path(it) if ![":", ".tar", ".tgz", ".txz", ".tbz"].iter().any(|mark| it.value.contains(mark)))
}

fn strings(words: &[UnescapedString<'_>]) -> Vec<String> {
    words.iter().map(|it| it.value.to_string()).collect()
}

fn refuse<'a, 'b: 'a>(flags: impl IntoIterator<Item = &'a Flag<'b>>) -> Result<(), String> {
    flags.into_iter().next().map_or(Ok(()), |it| {
        Err(unsupported(&format!("--{}", it.name.value)))
    })
}

fn unsupported(what: &str) -> String {
    format!(
        "Blixard does not support {what}; build that part with Docker or Podman, and name its image in FROM"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recipe(text: &str) -> Result<Recipe, String> {
        let mut recipe = Recipe::default();
        read(
            text,
            &[("B".to_owned(), "$x".to_owned())].into(),
            &mut recipe,
        )
        .map(|()| recipe)
    }

    #[test]
    fn quotes_continuations_and_arguments_mean_what_they_do_in_docker() {
        let text = "ARG V=3\r\nfrom python:$V\r\nARG V B=1\r\nENV A=\"a b\" \\\r\n C='$d'\r\nENV OLD x y\r\nRUN a \\\r\n# note\r\n && b\r\nRUN <<EOF\r\nc\r\nEOF\r\nCMD [\"x\", \"y\"]";
        let recipe = recipe(text).unwrap();
        let run = |script| serde_json::json!({"run": {"command": ["/bin/sh", "-c", script], "user": null}});
        let expected = serde_json::json!([{"arg": {"B": "\\$x", "V": "3"}}, {"env": {"A": "a b", "C": "\\$d"}}, {"env": {"OLD": "x y"}}, run("a  && b"), run("c\n"), {"cmd": ["x", "y"]}]);
        assert_eq!(
            (&*recipe.from, serde_json::json!(recipe.steps[1..])),
            ("python:3", expected)
        );
    }

    #[test]
    fn the_platform_is_known_to_from_and_to_a_stage_that_declares_it() {
        let recipe = recipe("ARG BUILDOS\nFROM go:$BUILDOS-$BUILDARCH\nARG TARGETARCH").unwrap();
        assert_eq!(
            (&*recipe.from, serde_json::json!(recipe.steps[1..])),
            (
                "go:linux-amd64",
                serde_json::json!([{"arg": {"TARGETARCH": "amd64"}}])
            )
        );
    }

    #[test]
    fn only_the_stages_that_the_last_one_copies_from_are_built() {
        let text = "FROM go AS Tools\nENV A=1\nFROM unused AS test\nRUN false\nFROM tools AS build\nRUN make\n\
            FROM debian\nCOPY --from=2 /out /bin/\nCOPY --from=uv:1 --chown=web /uv /bin/";
        let recipe = recipe(text).unwrap();
        let stages = Vec::from_iter(
            recipe
                .stages
                .iter()
                .map(|it| (it.from.as_str(), it.steps.len())),
        );
        assert_eq!(
            (&stages[..], &*recipe.from),
            (&[("go", 3), ("uv:1", 0)][..], "debian")
        );
        let copies = serde_json::json!(recipe.steps[1..]);
        let field = |name: &str| [0, 1].map(|at| copies[at]["copy_from"][name].to_string());
        assert_eq!(
            [field("stage"), field("owner")],
            [["0", "1"], ["null", "\"web\""]]
        );

        let mut early = Recipe::default();
        early.target = Some("test".to_owned());
        read(text, &Variables::new(), &mut early).unwrap();
        assert_eq!((&*early.from, early.stages.len()), ("unused", 0));
    }

    #[test]
    fn a_bind_mount_is_copied_before_any_mount_and_keeps_its_stage() {
        let text = "FROM go AS build\nFROM scratch\nRUN --mount=type=cache,target=/c --mount=from=build,src=/out,dst=/b \\\n make\nHEALTHCHECK CMD true";
        let recipe = recipe(text).unwrap();
        let [
            _,
            Step::Scratch,
            Step::CopyFrom {
                stage: 0, target, ..
            },
            Step::Mount(cache),
            Step::Mount(bind),
            Step::Run { .. },
        ] = &recipe.steps[..]
        else {
            panic!("{:?}", recipe.steps);
        };
        assert_eq!((&*recipe.from, &*recipe.stages[0].from), ("base", "go"));
        assert_eq!((&*cache.id, cache.is_read_only), ("/c", false));
        assert_eq!((&bind.bind_source(), bind.is_read_only), (target, true));
        assert_eq!((recipe.ready, recipe.healthcheck.is_some()), (None, true));
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a shell is the judge")]
    fn a_here_document_is_a_script_or_the_input_of_a_command() {
        for (text, printed) in [
            ("<<EOT cat\n$0\nEOT", "/bin/sh\n"),
            ("<<'EOT' cat\n$0\nEOT", "$0\n"),
            ("<<EOT\n#!/bin/sh -e\necho $0\nEOT", "/dev/fd/3\n"),
        ] {
            let Some(Step::Run { command, .. }) =
                recipe(&format!("FROM a\nRUN {text}")).unwrap().steps.pop()
            else {
                panic!("{text}");
            };
            let output = std::process::Command::new(&command[0])
                .args(&command[1..])
                .output();
            assert_eq!(String::from_utf8_lossy(&output.unwrap().stdout), printed);
        }
    }

    #[test]
    fn an_unsupported_feature_is_named() {
        for (line, named) in [
            ("FROM --platform=linux/arm64 b", "--platform"),
            ("RUN --mount=type=ssh a", "ssh"),
            ("RUN --mount=type=cache a", "target"),
            ("RUN --mount=target=/a,colour=red a", "colour"),
            ("RUN --network=none a", "--network"),
            ("COPY --from=0 a b", "its own stage"),
            ("ADD a.tar.gz /", "archive"),
        ] {
            assert!(
                recipe(&format!("FROM a\n{line}"))
                    .unwrap_err()
                    .contains(named),
                "{line}"
            );
        }
    }
}
