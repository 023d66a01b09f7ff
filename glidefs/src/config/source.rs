//! A TOML document that tracks which keys were read, and reports the rest as unknown.
//!
//! A key is valid exactly if the parser reads it, so the known keys, the defaults and the typo suggestions cannot drift
//! apart.

use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::environment::Environment;
use super::error::{ConfigError, Problem};
use super::expand::expand;
use super::secret::Secret;

/// Below this likeness (0 to 1) a suggestion confuses more than it helps.
const LIKENESS_MIN: f64 = 0.6;

/// Each key with its other spelling.
const ALIASES: [(&str, &str); 7] = [
    ("aws.default_region", "aws.region"),
    ("aws.endpoint", "aws.endpoint_url"),
    ("cache.dirty_max_gb", "cache.dirty_max"),
    ("cache.disk_size_gb", "cache.disk_size"),
    ("cache.memory_size_gb", "cache.memory_size"),
    ("servers.api.address", "servers.nbd.api_address"),
    (
        "servers.nbd.auto_create_size_gb",
        "servers.nbd.auto_create_size",
    ),
];

/// The document, the keys read so far, and the problems found.
#[derive(Debug)]
pub(super) struct Source<'a> {
    file: &'a str,
    text: &'a str,
    environment: &'a Environment,
    table: DeTable<'a>,
    asked: BTreeSet<String>,
    problems: Vec<Problem>,
    notes: Vec<String>,
}

/// A secret, and the file that it was read from, if it was.
#[derive(Debug)]
pub(super) struct FoundSecret {
    pub(super) secret: Secret,
    pub(super) file: Option<PathBuf>,
}

impl<'a> Source<'a> {
    pub(super) fn parse(
        file: &'a str,
        text: &'a str,
        environment: &'a Environment,
    ) -> Result<Self, ConfigError> {
        let mut source = Self {
            file,
            text,
            environment,
            table: DeTable::new(),
            asked: BTreeSet::new(),
            problems: Vec::new(),
            notes: Vec::new(),
        };
        match DeTable::parse(text) {
            Ok(table) => {
                source.table = table.into_inner();
                Ok(source)
            }
            Err(error) => {
                // Not the error's own text: it quotes the line, which may hold a password.
                source.report(
                    error.span(),
                    "",
                    format!("invalid TOML: {}", error.message().replace('\n', ", ")),
                    "correct this line",
                );
                Err(ConfigError {
                    problems: source.problems,
                })
            }
        }
    }

    /// A string with its variables filled in.
    pub(super) fn string(&mut self, key: &str) -> Option<String> {
        let environment = self.environment;
        let value = self.value(key)?;
        let span = value.span();
        let expanded = value
            .get_ref()
            .as_str()
            .map(|text| expand(text, environment));
        match expanded {
            Some(Ok(text)) => Some(text),
            Some(Err(error)) => {
                self.report(Some(span), key, error.wrong, error.remedy);
                None
            }
            None => {
                self.mistyped(key, span, "text", "write it in double quotes");
                None
            }
        }
    }

    /// A path, with its variables and a leading `~` expanded.
    pub(super) fn path(&mut self, key: &str) -> Option<String> {
        let text = self.string(key)?;
        Some(self.expand_home(key, &text))
    }

    /// Replaces a leading `~` by the home directory. Reports a problem and returns `path` unchanged if it cannot.
    pub(super) fn expand_home(&mut self, key: &str, path: &str) -> String {
        let Some(rest) = path.strip_prefix('~') else {
            return path.to_owned();
        };
        let wrong = match self.environment.get("HOME") {
            _ if !rest.is_empty() && !rest.starts_with('/') => {
                "starts with `~USER`, which is not supported"
            }
            Some(home) => return format!("{home}{rest}"),
            None => "starts with `~`, but HOME is not set",
        };
        let remedy = format!(
            "write an absolute path, or `./{path}` if an earlier version already keeps data in a directory of that name"
        );
        self.problem(key, wrong, remedy);
        path.to_owned()
    }

    /// Trims a key of the store.
    pub(super) fn store_key(&mut self, key: &str, found: FoundSecret) -> Option<FoundSecret> {
        let Some(secret) = found.secret.trimmed() else {
            self.problem(key, "is blank", "set it to the key");
            return None;
        };
        Some(FoundSecret { secret, ..found })
    }

    /// A secret string, which must not be empty.
    pub(super) fn secret(&mut self, key: &str) -> Option<Secret> {
        let text = self.string(key)?;
        if text.is_empty() {
            self.problem(
                key,
                "is empty",
                "remove the key or set a value, preferably \"${VARIABLE}\"",
            );
            return None;
        }
        Some(Secret::new(text))
    }

    /// A secret given inline under `key`, or in the file named by `file_key`. Setting both is an error.
    pub(super) fn secret_or_file(&mut self, key: &str, file_key: &str) -> Option<Secret> {
        Some(self.found_secret(key, file_key)?.secret)
    }

    /// Like [`Self::secret_or_file`], but also returns the file's path.
    pub(super) fn found_secret(&mut self, key: &str, file_key: &str) -> Option<FoundSecret> {
        let found = self.secret_in_file(file_key);
        if self.has(key) && self.has(file_key) {
            let remedy = "set only one of them";
            self.problem(file_key, format!("conflicts with `{key}`"), remedy);
        }
        if self.has(file_key) {
            // Read the key so that it is not reported as unknown.
            let _ignored = self.value(key);
            return found;
        }
        let secret = self.secret(key)?;
        Some(FoundSecret { secret, file: None })
    }

    /// Reads a secret from the file that the setting `file_key` names.
    pub(super) fn secret_in_file(&mut self, file_key: &str) -> Option<FoundSecret> {
        let path = self.path(file_key)?;
        match self.environment.secret_file(Path::new(&path)) {
            Ok(file) => {
                if file.is_public {
                    self.notes.push(format!(
                        "`{file_key}`: every user on this host can read {path}; restrict it with chmod \
                         600"
                    ));
                }
                Some(FoundSecret {
                    secret: file.secret,
                    file: Some(PathBuf::from(path)),
                })
            }
            Err((wrong, remedy)) => {
                self.problem(file_key, wrong, remedy);
                None
            }
        }
    }

    /// Takes the warnings collected so far.
    pub(super) fn take_notes(&mut self) -> Vec<String> {
        std::mem::take(&mut self.notes)
    }

    pub(super) fn boolean(&mut self, key: &str) -> Option<bool> {
        let value = self.value(key)?;
        let span = value.span();
        let found = match value.get_ref() {
            DeValue::String(_) => match self.string(key)?.to_lowercase().as_str() {
                "true" | "1" | "yes" | "on" => Some(true),
                "false" | "0" | "no" | "off" => Some(false),
                _ => None,
            },
            other => other.as_bool(),
        };
        if found.is_none() {
            self.mistyped(key, span, "true or false", "write it without quotes");
        }
        found
    }

    pub(super) fn integer(&mut self, key: &str, range: RangeInclusive<u64>) -> Option<u64> {
        let value = self.value(key)?;
        let span = value.span();
        let number = value.get_ref().as_integer().map(|digits| {
            // Beyond 64 bits it is out of range, whatever the range is.
            i128::from_str_radix(digits.as_str(), digits.radix()).unwrap_or(i128::MAX)
        });
        let Some(number) = number else {
            self.mistyped(key, span, "a whole number", "write digits without quotes");
            return None;
        };
        let found = u64::try_from(number).ok().filter(|n| range.contains(n));
        if found.is_none() {
            self.out_of_range(key, range.start(), range.end());
        }
        found
    }

    /// A size in GiB: text with a unit, or a number if the key ends in `_gb`.
    pub(super) fn size_gb(&mut self, key: &str, range: RangeInclusive<f64>) -> Option<f64> {
        let needs_unit = !self.spelling(key).ends_with("_gb");
        let value = self.value(key)?;
        let span = value.span();
        let number = match value.get_ref() {
            DeValue::String(_) => super::size::parse_gib(&self.string(key)?),
            _ if needs_unit => None,
            DeValue::Float(digits) => digits.as_str().parse::<f64>().ok(),
            DeValue::Integer(digits) if digits.radix() == 10 => digits.as_str().parse::<f64>().ok(),
            _ => None,
        };
        let Some(number) = number else {
            let wanted = if needs_unit {
                "a size with a unit"
            } else {
                "a number of GiB, or a size with a unit"
            };
            self.mistyped(key, span, wanted, "write it as \"512MiB\" or \"20GiB\"");
            return None;
        };
        // This also rejects NaN.
        if !range.contains(&number) {
            self.out_of_range(key, range.start(), range.end());
            return None;
        }
        Some(number)
    }

    /// Text, a number or a boolean, as text.
    pub(super) fn scalar(&mut self, key: &str) -> Option<String> {
        match self.value(key)?.get_ref() {
            DeValue::Boolean(it) => Some(it.to_string()),
            DeValue::Integer(it) => Some(it.as_str().to_owned()),
            _ => self.string(key),
        }
    }

    /// The keys of an array's elements, such as `list.0`.
    pub(super) fn elements(&mut self, key: &str) -> Vec<String> {
        let Some(value) = self.value(key) else {
            return Vec::new();
        };
        let (span, count) = (value.span(), value.get_ref().as_array().map(|it| it.len()));
        if count.is_none() {
            self.mistyped(key, span, "a list", "write it in square brackets");
        }
        (0..count.unwrap_or(0))
            .map(|at| format!("{key}.{at}"))
            .collect()
    }

    /// The names in a table that have not been read yet.
    pub(super) fn unread(&self, table: &str) -> Vec<String> {
        let names = self
            .lookup(table)
            .and_then(|it| it.get_ref().as_table())
            .into_iter()
            .flatten();
        names
            .map(|(name, _)| name.get_ref().to_string())
            .filter(|it| !self.asked.contains(&format!("{table}.{it}")))
            .collect()
    }

    /// Marks the key and everything below it as read.
    pub(super) fn is_table(&mut self, key: &str) -> bool {
        self.value(key)
            .is_some_and(|it| it.get_ref().as_table().is_some())
    }

    /// Leaves a key to be reported as unknown.
    pub(super) fn reject(&mut self, key: &str) {
        self.asked.remove(key);
    }

    /// Accepts a key that has no effect, with a warning.
    pub(super) fn ignore(&mut self, key: &str, why: &str) {
        if self.value(key).is_some() {
            self.notes.push(format!("`{key}` has no effect: {why}"));
        }
    }

    /// Notes that a key's value is wrong (or that it is missing).
    pub(super) fn problem(
        &mut self,
        key: &str,
        wrong: impl Into<String>,
        remedy: impl Into<String>,
    ) {
        let span = self.lookup(key).map(Spanned::span);
        self.report(span, key, wrong.into(), remedy);
    }

    /// Whether the configuration file sets this key.
    pub(super) fn has(&self, key: &str) -> bool {
        self.lookup(key).is_some()
    }

    /// Every key that was read, without aliases.
    #[cfg(test)]
    pub(super) fn asked(&self) -> Vec<String> {
        self.asked
            .iter()
            .filter(|key| !ALIASES.iter().any(|it| it.1 == *key))
            .cloned()
            .collect()
    }

    /// Fails with all problems found, including the keys that were never read.
    pub(super) fn finish(mut self) -> Result<(), ConfigError> {
        let mut unknown = Vec::new();
        collect_unknown(&self.table, "", &self.asked, &mut unknown);
        for (key, span) in unknown {
            let remedy = self.suggestion(&key);
            self.report(Some(span), &key, "unknown key".into(), remedy);
        }
        if self.problems.is_empty() {
            return Ok(());
        }
        self.problems
            .sort_by_key(|problem| problem.line.unwrap_or(usize::MAX));
        Err(ConfigError {
            problems: self.problems,
        })
    }

    fn value(&mut self, key: &str) -> Option<&Spanned<DeValue<'a>>> {
        self.asked.insert(key.to_owned());
        if let Some((_, alias)) = ALIASES.iter().find(|it| it.0 == key) {
            self.asked.insert((*alias).to_owned());
            let [one, other] = [key, alias].map(|it| self.text.get(find(&self.table, it)?.span()));
            if one.zip(other).is_some_and(|(one, other)| one != other) {
                self.problem(
                    alias,
                    format!("conflicts with `{key}`"),
                    "set only one of them",
                );
            }
        }
        self.lookup(key)
    }

    /// The key as the file spells it.
    fn spelling<'k>(&self, key: &'k str) -> &'k str {
        ALIASES
            .iter()
            .find(|it| it.0 == key && find(&self.table, it.1).is_some())
            .map_or(key, |it| it.1)
    }

    fn lookup(&self, key: &str) -> Option<&Spanned<DeValue<'a>>> {
        find(&self.table, self.spelling(key))
    }

    fn mistyped(&mut self, key: &str, span: Range<usize>, wanted: &str, remedy: &str) {
        self.report(Some(span), key, format!("must be {wanted}"), remedy);
    }

    fn out_of_range(
        &mut self,
        key: &str,
        least: &impl std::fmt::Display,
        most: &impl std::fmt::Display,
    ) {
        self.problem(
            key,
            "is out of range",
            format!("use a value from {least} to {most}"),
        );
    }

    fn report(
        &mut self,
        span: Option<Range<usize>>,
        key: &str,
        wrong: String,
        remedy: impl Into<String>,
    ) {
        let line = span.and_then(|span| {
            let before = self.text.as_bytes().get(..span.start)?;
            Some(1 + before.iter().filter(|byte| **byte == b'\n').count())
        });
        self.problems.push(Problem {
            file: self.file.to_owned(),
            line,
            key: self.spelling(key).to_owned(),
            wrong,
            remedy: remedy.into(),
        });
    }

    fn suggestion(&self, key: &str) -> String {
        let sections = self
            .asked
            .iter()
            .flat_map(|known| known.match_indices('.').map(|(end, _)| &known[..end]));
        let best = self
            .asked
            .iter()
            .map(String::as_str)
            .filter(|known| {
                !ALIASES
                    .iter()
                    .any(|it| it.1 == *known && it.0.ends_with("_gb"))
            })
            .chain(sections)
            .map(|known| (likeness(key, known), known))
            .max_by(|(left, _), (right, _)| left.total_cmp(right));
        match best {
            Some((score, known)) if score >= LIKENESS_MIN => format!("did you mean `{known}`?"),
            _ => "remove it; `glidefs init` writes a file with every key explained".into(),
        }
    }
}

/// Follows a dotted key through tables and arrays. A name may itself contain dots.
fn find<'t, 'a>(table: &'t DeTable<'a>, key: &str) -> Option<&'t Spanned<DeValue<'a>>> {
    table.get(key).or_else(|| {
        key.match_indices('.').find_map(|(dot, _)| {
            let rest = &key[dot + 1..];
            match (table.get(&key[..dot])?.get_ref(), rest.split_once('.')) {
                (DeValue::Array(all), None) => all.get(rest.parse::<usize>().ok()?),
                (DeValue::Array(all), Some((at, rest))) => find(
                    all.get(at.parse::<usize>().ok()?)?.get_ref().as_table()?,
                    rest,
                ),
                (inner, _) => find(inner.as_table()?, rest),
            }
        })
    })
}

/// How alike two dotted keys are: the right word in the wrong section counts almost fully.
fn likeness(key: &str, known: &str) -> f64 {
    let split = |key: &'_ str| -> (String, String) {
        let (section, last) = key.rsplit_once('.').unwrap_or(("", key));
        (section.to_owned(), last.to_owned())
    };
    let ((section, last), (known_section, known_last)) = (split(key), split(known));
    if last == known_last {
        return 0.95;
    }
    let whole = strsim::normalized_damerau_levenshtein(key, known) * 0.9;
    if section == known_section {
        return whole.max(strsim::normalized_damerau_levenshtein(&last, &known_last));
    }
    whole
}

fn collect_unknown(
    table: &DeTable<'_>,
    path: &str,
    asked: &BTreeSet<String>,
    unknown: &mut Vec<(String, Range<usize>)>,
) {
    for (name, value) in table {
        let key = if path.is_empty() {
            name.get_ref().to_string()
        } else {
            format!("{path}.{}", name.get_ref())
        };
        if asked.contains(key.as_str()) {
            continue;
        }
        let section = format!("{key}.");
        let is_section = asked.iter().any(|known| known.starts_with(&section));
        match value.get_ref().as_table() {
            Some(inner) if is_section => collect_unknown(inner, &key, asked, unknown),
            _ => unknown.push((key, name.span())),
        }
    }
}
