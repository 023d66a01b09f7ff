//! Generates a microvm.nix flake from a VM.

#![expect(clippy::disallowed_methods, reason = "runs Nix")]

use std::process::Command;

use blixard_api::definition::VmDefinition;
use blixard_api::model::Name;
use serde_json::{Value, json};

use crate::{Context, Ended, input, output};

/// Stands for the `blixard` input's URL, as in the templates.
const URL_PLACEHOLDER: &str = "BLIXARD_URL";

pub(crate) async fn run(context: &Context, name: &Name) -> Ended {
    let vm = crate::vm::look(context, name).await?.definition();
    let url = registered_url();
    // A flake cannot declare a storage class, so the command in its header has it.
    let class = vm
        .settings
        .backing()
        .map(|it| format!(" --storage-class {it}"));
    // The URL precedes the VM in the template, so this order never replaces the VM's own text.
    let flake = include_str!("flake-template.nix")
        .replacen("@CLASS@", &class.unwrap_or_default(), 1)
        .replacen("\"@VM@\"", &to_nix(&describe(&vm), 6), 1)
        .replacen(
            &quote(URL_PLACEHOLDER),
            &quote(url.as_deref().unwrap_or(URL_PLACEHOLDER)),
            1,
        );
    match context.json {
        true => output::json(&json!({"flake": flake})),
        false => output::bytes(flake.as_bytes()),
    }
    output::notice(
        "The flake has the VM's hardware and settings. It boots NixOS, so add the services of the old image to it.",
    );
    if url.is_none() {
        output::notice(
            "Nix's registry has no `blixard`. Replace BLIXARD_URL in the flake with the flake URL of Blixard's source.",
        );
    }
    Ok(())
}

/// The URL from `nix registry add blixard URL`. Nix 2.26 and later ignore that entry when they lock a flake's inputs.
fn registered_url() -> Option<String> {
    let listed = Command::new("nix")
        .args(["--extra-experimental-features", "nix-command flakes"])
        // Skips the download of the global registry. Nix 2.8 rejects an empty value.
        .args(["--option", "flake-registry", "/dev/null"])
        .args(["registry", "list"])
        .output()
        .ok()?;
    String::from_utf8_lossy(&listed.stdout)
        .lines()
        .find_map(|line| line.split_once(" flake:blixard "))
        .map(|(_, url)| url.to_owned())
}

fn describe(VmDefinition { spec, settings }: &VmDefinition) -> Value {
    let volumes = spec.disks.iter().filter(|it| it.image().is_none()).map(|it| json!({"name": it.name, "size_mb": input::memory_mb(&format!("{}G", it.size_gb)).ok()}));
    json!({
        "name": spec.name,
        "hostname": settings.hostname.as_ref().unwrap_or(&spec.name),
        "hypervisor": settings.vmm(),
        "architecture": settings.architecture.as_deref().unwrap_or(std::env::consts::ARCH),
        "cpus": spec.cpus,
        "memory_mb": spec.memory_mb,
        "kernel_params": Vec::from_iter(spec.command_line.split_whitespace()),
        "volumes": Vec::from_iter(volumes),
        "shares": settings.shares,
        "has_network": settings.network.is_some(),
        "ports": spec.ports,
        "ssh_keys": settings.ssh_keys,
        "env": settings.env,
        "command": settings.command,
    })
}

fn to_nix(value: &Value, indent: usize) -> String {
    let margin = " ".repeat(indent);
    let block = |open, lines: Vec<String>, close| match lines.is_empty() {
        true => format!("{open} {close}"),
        false => format!(
            "{open}\n{margin}  {}\n{margin}{close}",
            lines.join(&format!("\n{margin}  "))
        ),
    };
    match value {
        Value::String(text) => quote(text),
        Value::Array(items) => block(
            '[',
            items.iter().map(|it| to_nix(it, indent + 2)).collect(),
            ']',
        ),
        Value::Object(fields) => block(
            '{',
            fields
                .iter()
                .map(|(key, it)| format!("{} = {};", attribute(key), to_nix(it, indent + 2)))
                .collect(),
            '}',
        ),
        other => other.to_string(),
    }
}

fn attribute(name: &str) -> String {
    let is_keyword = [
        "", "assert", "else", "if", "in", "inherit", "let", "or", "rec", "then", "with",
    ]
    .contains(&name);
    if !is_keyword && name.chars().all(|it| it.is_ascii_alphabetic() || it == '_') {
        name.to_owned()
    } else {
        quote(name)
    }
}

fn quote(text: &str) -> String {
    format!(
        "\"{}\"",
        text.replace('\\', "\\\\")
            .replace('"', "\\\"")
            .replace('$', "\\$")
            .replace('\n', "\\n")
            .replace('\r', "\\r")
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn user_text_stays_text() {
        assert_eq!(
            super::to_nix(&serde_json::json!({"in": "\\\"${x}\r"}), 0),
            "{\n  \"in\" = \"\\\\\\\"\\${x}\\r\";\n}"
        );
    }
}
