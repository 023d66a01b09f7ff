//! What each feature needs from its host, from `requirements.toml`.

use std::path::PathBuf;

use serde::Deserialize;

use crate::paths::find_program;

#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct Requirement {
    /// The feature's name.
    pub name: String,
    pub about: String,
    pub side: Side,
    pub programs: Vec<Program>,
}

/// Whose PATH must have the programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Side {
    Node,
    Client,
}

#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct Program {
    pub name: String,
    debian: String,
    nix: String,
    #[serde(default)]
    also_in: Vec<PathBuf>,
}

impl Requirement {
    pub fn all() -> Vec<Self> {
        #[derive(Deserialize)]
        struct File {
            feature: Vec<Requirement>,
        }
        let file: File =
            toml::from_str(include_str!("../requirements.toml")).expect("a test parses it");
        file.feature
    }

    /// Names the missing programs and their packages.
    pub fn advice(&self) -> Option<String> {
        let missing = self.programs.iter().filter(|it| it.find().is_none());
        let missing = Vec::from_iter(missing.map(Program::describe)).join(", ");
        (!missing.is_empty()).then(|| format!("for {}, install {missing}", self.about))
    }
}

impl Program {
    pub fn named(name: &str) -> Option<Self> {
        let mut all = Requirement::all().into_iter().flat_map(|it| it.programs);
        all.find(|it| it.name == name)
    }

    pub fn find(&self) -> Option<PathBuf> {
        let mut elsewhere = self.also_in.iter().map(|it| it.join(&self.name));
        find_program(&self.name).or_else(|| elsewhere.find(|it| it.is_file()))
    }

    /// Such as "`nft` (Debian: nftables, nixpkgs: nftables)".
    pub fn describe(&self) -> String {
        format!(
            "`{}` (Debian: {}, nixpkgs: {})",
            self.name, self.debian, self.nix
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_program_is_named_with_its_packages() {
        let mut vms = Requirement::all().remove(0);
        vms.programs = ["sh", "nft"].map(|it| Program::named(it).unwrap()).into();
        vms.programs[1].name = "no-such-program".to_owned();
        let advice =
            "for VMs on QEMU, install `no-such-program` (Debian: nftables, nixpkgs: nftables)";
        assert_eq!(vms.advice().unwrap(), advice);
    }
}
