//! The manual's links resolve, its CLI reference matches the programs, and its tutorial works.
#![expect(clippy::disallowed_methods, reason = "the manual is real files")]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};
use test_attributes::{requires, tier};
use test_harness::cluster::{self, Cluster};
use test_harness::site::text;
use test_harness::{server, tool};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The text of each heading or code block that `select` accepts.
fn texts(markdown: &str, select: impl Fn(&Tag<'_>) -> bool) -> Vec<String> {
    let (mut found, mut open) = (Vec::new(), None);
    for event in Parser::new(markdown) {
        match event {
            Event::Start(tag) if select(&tag) => open = Some(String::new()),
            Event::Text(text) | Event::Code(text) => open = open.map(|it| it + &text),
            Event::End(TagEnd::Heading(_) | TagEnd::CodeBlock) => found.extend(open.take()),
            _ => {}
        }
    }
    found
}

fn resolves(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() {
        page.to_owned()
    } else {
        page.with_file_name(file)
    };
    let slug = |heading: &String| {
        heading
            .to_lowercase()
            .replace(' ', "-")
            .replace(|it: char| !it.is_alphanumeric() && !"-_".contains(it), "")
    };
    let markdown = std::fs::read_to_string(&target).unwrap_or_default();
    let headings = texts(&markdown, |tag| matches!(tag, Tag::Heading { .. }));
    target.exists() && (anchor.is_empty() || headings.iter().any(|it| slug(it) == anchor))
}

#[test]
fn relative_links_and_their_anchors_resolve() -> Result<()> {
    let readme = root().join("README.md");
    assert!(resolves(&readme, "ARCHITECTURE.md#code-map"));
    assert!(!resolves(&readme, "ARCHITECTURE.md#absent") && !resolves(&readme, "absent.md"));
    let pages = tool::run(
        "find",
        &[
            text(&root()),
            "-name",
            "target",
            "-prune",
            "-o",
            "-name",
            "*.md",
            "-print",
        ],
    )?;
    let mut broken = Vec::new();
    for page in pages.lines() {
        for event in Parser::new_ext(&std::fs::read_to_string(page)?, Options::ENABLE_TABLES) {
            if let Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) = event
                && !dest_url.contains("://")
                && !resolves(Path::new(page), &dest_url)
            {
                broken.push(format!("{page}: {dest_url}"));
            }
        }
    }
    ensure!(
        pages.contains("glossary.md") && broken.is_empty(),
        "{broken:#?}"
    );
    Ok(())
}

/// A program's page of the CLI reference.
struct Reference {
    page: String,
    /// The options that appear only where they first occur.
    shared: &'static [&'static str],
    /// Those that have appeared, each as the words of its help.
    seen: BTreeSet<String>,
}

impl Reference {
    /// Appends the help of a command and of its subcommands.
    fn append(&mut self, command: &[&str]) -> Result<()> {
        let program = server::built(command[0])?;
        let help = tool::run(
            "env",
            &[&["-i", text(&program)], &command[1..], &["-h"]].concat(),
        )?;
        if command.len() > 1 {
            self.page += &format!("\n{} {}\n", "#".repeat(command.len()), command.join(" "));
        }
        self.page += "\n```text\n";
        // A long option has its description on the next line.
        let lines = Vec::from_iter(help.lines().map(str::trim_end));
        for entry in lines.chunk_by(|_, next| next.starts_with("          ")) {
            let words = Vec::from_iter(entry.iter().flat_map(|it| it.split_whitespace()));
            let is_shared = words.iter().take(2).any(|it| self.shared.contains(it));
            if !is_shared || self.seen.insert(words.join(" ")) {
                self.page += &(entry.join("\n") + "\n");
            }
        }
        self.page += "```\n";
        let rows = help.lines().skip_while(|it| *it != "Commands:").skip(1);
        rows.map_while(|it| it.split_whitespace().next())
            .filter(|it| *it != "help")
            .try_for_each(|name| self.append(&[command, &[name]].concat()))
    }
}

#[tier(standard)]
#[test]
fn the_cli_reference_is_current() -> Result<()> {
    let programs: [(_, &[_], _); 3] = [
        (
            "glidefs",
            &["--help", "--api", "--token", "--ca-file"],
            " Commands that talk to a server also take `--api`, `--token` and `--ca-file`, as [`glidefs status`](#glidefs-status) does.",
        ),
        (
            "blixard",
            &[
                "--help",
                "--socket",
                "--context",
                "--namespace",
                "--json",
                "--output",
            ],
            " The options in the first block apply to every command, and are not repeated.",
        ),
        ("blixardd", &["--help"], ""),
    ];
    for (program, shared, note) in programs {
        let mut reference = Reference {
            page: format!(
                "# {program}\n\nThis page is generated from the program's help by `scripts/test docs`.{note}\n"
            ),
            shared,
            seen: BTreeSet::new(),
        };
        reference.append(&[program])?;
        let page = reference
            .page
            .replace("\nOptions:\n\n", "\n")
            .replace("\n\nOptions:\n```", "\n```");
        let path = root().join(format!("docs/reference/cli/{program}.md"));
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(&path, &page)?;
        }
        ensure!(
            std::fs::read_to_string(path)? == page,
            "the page of {program} is out of date: run `scripts/test docs`"
        );
    }
    Ok(())
}

#[tier(standard)]
#[requires(guest, "curl")]
#[test]
fn the_tutorial_wakes_a_vm_on_another_node() -> Result<()> {
    let [kernel, _] = cluster::image()?;
    let markdown = std::fs::read_to_string(root().join("docs/guides/tutorial.md"))?;
    let blocks = texts(
        &markdown,
        |tag| matches!(tag, Tag::CodeBlock(CodeBlockKind::Fenced(it)) if **it == *"sh"),
    );
    // The first block builds what this test run has already built.
    let script = format!("GUEST=$(dirname '{kernel}')\n{}", blocks[1..].concat());
    let output = Cluster::empty()?.shell(0, &script)?;
    ensure!(output.status.success(), "{output:?}");
    let printed = String::from_utf8(output.stdout)?;
    let line_after = |marker| {
        printed
            .lines()
            .skip_while(|it| *it != marker)
            .nth(1)
            .context(printed.clone())
    };
    // Both lines are the ID that the guest wrote at its first boot.
    assert_eq!(
        line_after("web: running on node-1")?,
        line_after("web: running on node-2")?
    );
    Ok(())
}
