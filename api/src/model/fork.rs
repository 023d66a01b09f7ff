//! The spec of a VM's fork, and the names of its disks. Pure.

use super::{DiskSpec, Invalid, NAME_CHARS_MAX, Name, VmSpec, WrittenDisk};

const HASH_CHARS: usize = 8;

impl VmSpec {
    /// Returns the spec of a new VM whose disks fork this VM's disks, at their current state or at `snapshot`.
    ///
    /// Forking `web` as `b` maps the disks `web`, `web-log` and `data` to `b`, `b-log` and `b-data`. If such a name is
    /// too long, or an earlier disk has it, the name ends in a hash.
    pub fn fork(&self, name: &Name, snapshot: Option<&str>) -> Result<Self, Invalid> {
        let at = snapshot.map_or_else(String::new, |it| format!("@{it}"));
        let mut disks = Vec::new();
        for (index, disk) in self.disks.iter().enumerate() {
            disks.push(DiskSpec::try_from(WrittenDisk {
                name: self
                    .plain_disk_name(name, index)
                    .or_else(|_| self.hashed_disk_name(name, disk))?,
                size_gb: disk.size_gb,
                from: Some(format!("{}{at}", disk.name)),
                limits: disk.limits,
            })?);
        }
        let fork = Self {
            name: name.clone(),
            // The source VM keeps its ports.
            ports: Vec::new(),
            disks,
            ..self.clone()
        };
        fork.check().map(|()| fork)
    }

    /// Fails if a disk of the fork `name` would need a hash in its name.
    pub fn check_plain_disk_names(&self, name: &Name) -> Result<(), Invalid> {
        (0..self.disks.len()).try_for_each(|index| self.plain_disk_name(name, index).map(drop))
    }

    fn derived_disk_name(&self, fork: &Name, disk: &DiskSpec) -> String {
        let own = disk.name.local().strip_prefix(self.name.local());
        match own.filter(|it| it.is_empty() || it.starts_with('-')) {
            Some(rest) => format!("{fork}{rest}"),
            None => format!("{fork}-{}", disk.name.local()),
        }
    }

    fn plain_disk_name(&self, fork: &Name, index: usize) -> Result<Name, Invalid> {
        let name = self.derived_disk_name(fork, &self.disks[index]);
        let has_it = |it| self.derived_disk_name(fork, it) == name;
        if self.disks[..index].iter().any(has_it) {
            let what = format_args!("VM `{fork}`: duplicate disk `{name}`");
            return Err(Invalid::new(what, "rename it"));
        }
        name.parse()
    }

    fn hashed_disk_name(&self, fork: &Name, disk: &DiskSpec) -> Result<Name, Invalid> {
        let name = self.derived_disk_name(fork, disk);
        let hash = blake3::hash(format!("{}/{}", fork.local(), disk.name).as_bytes()).to_hex();
        let qualifier = fork.as_str().len() - fork.local().len();
        let room = qualifier + NAME_CHARS_MAX - HASH_CHARS - 1;
        format!("{name:.room$}-{}", &hash[..HASH_CHARS]).parse()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    fn web(disks: &[&str]) -> VmSpec {
        let disks = Vec::from_iter(disks.iter().map(|it| json!({"name": it})));
        serde_json::from_value(json!({"name": "web", "disks": disks})).unwrap()
    }

    #[test]
    fn the_disks_of_a_fork_are_named_after_it() {
        let web = web(&["web", "web-log", "webs"]);
        let fork = web.fork(&name("b"), Some("v1")).unwrap();
        let disks = fork.disks.iter().map(|it| (it.name.as_str(), it.parent()));
        let parent = |name| Some((name, Some("v1")));
        assert!(disks.eq([
            ("b", parent("web")),
            ("b-log", parent("web-log")),
            ("b-webs", parent("webs")),
        ]));
        web.check_plain_disk_names(&name("b")).unwrap();
        assert!(web.fork(&name("b"), Some("my v1")).is_err());
    }

    #[test]
    fn the_second_disk_with_a_name_gets_a_hash() {
        for disks in [["web-log", "log"], ["log", "web-log"]] {
            let web = web(&disks);
            let fork = web.fork(&name("b"), None).unwrap();
            let [first, second] = [0, 1].map(|it| fork.disks[it].name.as_str());
            assert_eq!(first, "b-log");
            assert_eq!(second.strip_prefix("b-log-").map(str::len), Some(8));
            let parents = fork.disks.iter().map(|it| it.parent().unwrap().0);
            assert!(parents.eq(disks));
            let error = web.check_plain_disk_names(&name("b")).unwrap_err();
            assert!(error.to_string().contains("duplicate disk `b-log`"));
        }
    }

    #[test]
    fn shortened_names_differ_between_disks_and_between_forks() {
        let long = |last: char| format!("{}{last}", "a".repeat(62));
        let web = web(&["web", &long('1'), &long('2')]);
        let mut names = std::collections::BTreeSet::new();
        for fork in ["b", "shop__b", &long('3'), &long('4')].map(name) {
            assert!(web.check_plain_disk_names(&fork).is_err());
            let disks = web.fork(&fork, None).unwrap().disks;
            assert_eq!(disks[0].name, fork);
            for disk in &disks[1..] {
                assert_eq!(disk.name.local().len(), 63);
                assert_eq!(disk.name.qualifier(), fork.qualifier());
                assert!(names.insert(disk.name.clone()), "{}", disk.name);
            }
        }
    }
}
