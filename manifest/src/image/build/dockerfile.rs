//! Translates a Dockerfile of one stage into steps. Pure.

use std::collections::BTreeMap;

use blixard_api::sandbox::{Recipe, Step, expand};
use parse_dockerfile::{
    Command, Flag, HealthcheckArguments, Instruction, RunInstruction, Source, UnescapedString,
};

type Variables = BTreeMap<String, String>;

struct Reader<'a> {
    recipe: &'a mut Recipe,
    /// The values that an `ARG` gets: from the user, and the defaults before `FROM`.
    given: &'a Variables,
    global: Variables,
    /// The variables so far, without those of the base image.
    known: Variables,
    shell: Vec<String>,
}

pub(super) fn read(text: &str, given: &Variables, recipe: &mut Recipe) -> Result<(), String> {
    let text = text.replace("\r\n", "\n");
    let parsed = parse_dockerfile::parse(&text).map_err(|error| error.to_string())?;
    if parsed.stages().count() > 1
        || parsed
            .parser_directives
            .escape
            .as_ref()
            .is_some_and(|it| it.value.value != '\\')
    {
        return Err(unsupported("several stages or another escape character"));
    }
    let mut reader = Reader {
        recipe,
        given,
        global: Variables::new(),
        known: Variables::new(),
        shell: vec!["/bin/sh".to_owned(), "-c".to_owned()],
    };
    parsed.instructions.iter().try_for_each(|it| reader.add(it))
}

impl Reader<'_> {
    fn add(&mut self, instruction: &Instruction<'_>) -> Result<(), String> {
        let step =
            match instruction {
                Instruction::From(it) => {
                    self.global = std::mem::take(&mut self.known);
                    (self.recipe.from, self.recipe.steps) =
                        (expand(&it.image.value, &self.global)?, Vec::new());
                    refuse(it.options.iter().filter(|it| {
                        it.value.as_ref().is_none_or(|it| it.value != "linux/amd64")
                    }))?;
                    // Without a directory, steps would run in the user's home.
                    Step::Workdir(String::new())
                }
                Instruction::Arg(it) => Step::Arg(
                    words(&it.arguments.value)?
                        .iter()
                        .filter_map(|it| self.argument(it))
                        .collect(),
                ),
                Instruction::Env(it) => Step::Env(pairs(&it.arguments.value)?),
                Instruction::Run(it) => Step::Run {
                    command: self.run(it)?,
                    user: None,
                },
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
                    self.shell = strings(&it.arguments);
                    return Ok(());
                }
                Instruction::Healthcheck(it) => {
                    if let HealthcheckArguments::Cmd { arguments, .. } = &it.arguments {
                        let quoted = self
                            .command(arguments)
                            .into_iter()
                            .map(|it| format!("'{}' ", it.replace('\'', r"'\''")));
                        self.recipe.ready.get_or_insert(quoted.collect());
                    }
                    return Ok(());
                }
                Instruction::Stopsignal(it) => Step::StopSignal(it.arguments.value.to_string()),
                // These only describe the image.
                Instruction::Expose(_)
                | Instruction::Label(_)
                | Instruction::Maintainer(_)
                | Instruction::Volume(_) => return Ok(()),
                _ => return Err(unsupported("ONBUILD")),
            };
        if let Step::Arg(pairs) | Step::Env(pairs) = &step {
            for (key, value) in pairs {
                self.known.insert(key.clone(), expand(value, &self.known)?);
            }
        }
        self.recipe.steps.push(step);
        Ok(())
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
                .or_else(|| literal(&self.global))?,
        ))
    }

    fn run(&self, run: &RunInstruction<'_>) -> Result<Vec<String>, String> {
        refuse(&run.options)?;
        match (&run.here_docs[..], &run.arguments) {
            ([], command) => Ok(self.command(command)),
            ([script], Command::Shell(rest))
                if rest.value.trim().is_empty() && !script.value.starts_with("#!") =>
            {
                Ok([self.shell.clone(), vec![script.value.to_string()]].concat())
            }
            _ => Err(unsupported(
                "a here-document other than a plain `RUN <<EOF`",
            )),
        }
    }

    fn command(&self, command: &Command<'_>) -> Vec<String> {
        match command {
            Command::Shell(text) => {
                let lines = text
                    .value
                    .lines()
                    .filter(|it| !it.trim_start().starts_with('#'));
                [
                    self.shell.clone(),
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
                .filter(|it| !["chown", "chmod", "link"].contains(&&*it.name.value)),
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
        for source in sources {
            let Source::Path(source) = source else {
                return Err(unsupported("COPY of a here-document"));
            };
            self.recipe.steps.push(Step::Copy {
                digest: String::new(),
                source: expand(source.value.trim_matches('"'), &self.known)?,
                target: format!(
                    "{}{}",
                    target.value.trim_matches('"'),
                    if sources.len() > 1 { "/" } else { "" }
                ),
                owner: option("chown").unwrap_or_else(|| "0:0".to_owned()),
                mode: option("chmod").unwrap_or_default(),
            });
        }
        Ok(())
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
    fn an_unsupported_feature_is_named() {
        for (line, named) in [
            ("FROM b", "several stages"),
            ("RUN --mount=type=secret a", "--mount"),
            ("COPY --from=b a b", "--from"),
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
