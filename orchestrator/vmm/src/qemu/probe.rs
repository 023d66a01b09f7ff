//! Asks QEMU which machine types and CPUs it can provide on this host.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use blixard_api::hardware::Abilities;
use serde_json::{Value, json};
use tokio::process::Command;

use super::{Accelerator, Qemu};
use orchestrator_runtime::program;

const WAIT_MAX: Duration = Duration::from_secs(30);

impl Qemu {
    pub async fn probe(&self) -> io::Result<Abilities> {
        let (accelerator, model) = match self.accelerator {
            Accelerator::Kvm => ("kvm", "host"),
            Accelerator::Tcg => ("tcg", "max"),
        };
        let commands = [
            json!({"execute": "qmp_capabilities"}),
            json!({"execute": "query-machines", "id": "machines"}),
            json!({"execute": "query-cpu-definitions", "id": "models"}),
            json!({"execute": "query-cpu-model-expansion", "id": "cpu", "arguments": {"type": "static", "model": {"name": model}}}),
            json!({"execute": "quit"}),
        ];
        // QEMU polls its input, which therefore must be a pipe, and drops its queue when that closes.
        let (input, mut writer) = io::pipe()?;
        io::Write::write_all(
            &mut writer,
            commands.map(|it| it.to_string()).join("\n").as_bytes(),
        )?;
        let mut qemu = Command::new(&self.program);
        qemu.args(
            "-nodefaults -no-user-config -display none -machine none -qmp stdio -accel".split(' '),
        );
        let output = qemu
            .arg(accelerator)
            .stdin(input)
            .kill_on_drop(true)
            .output();
        let output = tokio::time::timeout(WAIT_MAX, Box::pin(output)).await??;
        let abilities = parse(&String::from_utf8_lossy(&output.stdout), self.accelerator);
        abilities.ok_or_else(|| io::Error::other(program::last_lines(&output.stderr)))
    }
}

fn parse(output: &str, accelerator: Accelerator) -> Option<Abilities> {
    let responses: Vec<Value> = output.lines().flat_map(serde_json::from_str).collect();
    let response = |id: &str| responses.iter().find(|it| it["id"] == id)?.get("return");
    let names = |id: &str, wanted: &dyn Fn(&Value) -> bool| -> Option<BTreeSet<String>> {
        let all = response(id)?.as_array()?.iter().filter(|it| wanted(it));
        Some(
            all.flat_map(|it| [&it["name"], &it["alias"]])
                .filter_map(|it| Some(it.as_str()?.to_owned()))
                .collect(),
        )
    };
    let properties = response("cpu")?["model"]["props"].as_object()?;
    let features = |is_on: bool| {
        let features = properties.iter().filter(|it| *it.1 == is_on);
        features.map(|it| it.0.clone()).collect()
    };
    let is_usable = |it: &Value| {
        it["unavailable-features"]
            .as_array()
            .is_none_or(Vec::is_empty)
    };
    let mut abilities = Abilities::default();
    abilities.machine_types = names("machines", &|_| true)?;
    abilities.deprecated_machine_types = names("machines", &|it| it["deprecated"] == true)?;
    // An emulated CPU is the same on every host.
    if accelerator == Accelerator::Kvm {
        abilities.cpu.vendor = Some(properties.get("vendor")?.as_str()?.to_owned());
        abilities.cpu.features = features(true);
        abilities.missing_features = features(false);
        abilities.cpu_models = names("models", &is_usable)?;
    }
    Some(abilities)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_responses_of_qemu_give_the_abilities_of_a_host() {
        let output = r#"{"QMP": {}}
{"return": {}}
{"return": [{"name": "pc-q35-7.2", "deprecated": true}, {"name": "pc-q35-11.1", "alias": "q35"}], "id": "machines"}
{"return": [{"name": "EPYC", "unavailable-features": []}, {"name": "Haswell", "unavailable-features": ["hle"]}], "id": "models"}
{"return": {"model": {"name": "base", "props": {"vendor": "AuthenticAMD", "avx2": true, "hle": false, "family": 25}}}, "id": "cpu"}"#;
        let expected = json!({
            "machine_types": ["pc-q35-11.1", "pc-q35-7.2", "q35"], "deprecated_machine_types": ["pc-q35-7.2"],
            "cpu": {"vendor": "AuthenticAMD", "features": ["avx2"]}, "missing_features": ["hle"], "cpu_models": ["EPYC"],
        });
        assert_eq!(json!(parse(output, Accelerator::Kvm)), expected);
        assert_eq!(parse(output, Accelerator::Tcg).unwrap().cpu.vendor, None);
        assert_eq!(parse("", Accelerator::Tcg), None);
    }
}
