//! Resolves a user as the OCI image specification does. Pure.

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) groups: Vec<u32>,
    pub(crate) home: String,
}

/// `wanted` is a name or UID, with an optional `:GROUP`. Only a user without one gets supplementary groups.
pub(crate) fn resolve(wanted: &str, passwd: &str, group: &str) -> Result<User, String> {
    let (user, wanted_group) = wanted.split_once(':').unwrap_or((wanted, ""));
    let user = if user.is_empty() { "0" } else { user };
    let (name, uid, gid, home) = match records(passwd).find(|it| it.len() > 5 && is_entry(it, user))
    {
        Some(entry) => (entry[0], entry[2], entry[3], entry[5]),
        None if matches!(user, "root" | "0") => ("root", "0", "0", "/"),
        None => ("", user, "0", "/"),
    };
    let uid = uid
        .parse()
        .map_err(|_name| format!("the guest has no user `{user}`"))?;
    let gid = match wanted_group {
        "" => gid,
        name => records(group)
            .find(|it| is_entry(it, name))
            .map_or(if name == "root" { "0" } else { name }, |it| it[2]),
    };
    let gid = gid
        .parse()
        .map_err(|_name| format!("the guest has no group `{gid}`"))?;
    let is_member = |entry: &Vec<&str>| {
        wanted_group.is_empty()
            && !name.is_empty()
            && entry
                .get(3)
                .is_some_and(|it| it.split(',').any(|it| it == name))
    };
    let others = records(group)
        .filter(is_member)
        .filter_map(|it| it[2].parse().ok());
    Ok(User {
        uid,
        gid,
        groups: [gid]
            .into_iter()
            .chain(others.filter(|it| *it != gid))
            .collect(),
        home: home.to_owned(),
    })
}

/// The name of a user or group in its file, or else the number.
pub(crate) fn name(id: u32, file: &str) -> String {
    let id = id.to_string();
    records(file)
        .find(|it| it[2] == id)
        .map_or(id, |it| it[0].to_owned())
}

fn records(file: &str) -> impl Iterator<Item = Vec<&str>> {
    file.lines()
        .map(|it| Vec::from_iter(it.trim().split(':')))
        .filter(|it| it.len() > 2)
}

fn is_entry(entry: &[&str], name_or_id: &str) -> bool {
    entry[0] == name_or_id || entry[2] == name_or_id
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(wanted: &str) -> Result<(u32, Vec<u32>, String), String> {
        let group = "app:x:71:app\nssl:x:101:web,app\nadm:x:4:\n";
        resolve(wanted, "broken\napp:x:70:71::/srv:/bin/sh\n", group)
            .map(|it| (it.uid, it.groups, it.home))
    }

    #[test]
    fn a_user_without_a_group_gets_all_of_its_groups() {
        for wanted in ["app", "70", "app:"] {
            assert_eq!(
                ids(wanted),
                Ok((70, vec![71, 101], "/srv".into())),
                "{wanted}"
            );
        }
    }

    #[test]
    fn a_named_or_numbered_group_is_the_only_one() {
        assert_eq!(ids("app:adm"), Ok((70, vec![4], "/srv".into())));
        assert_eq!(ids("70:9"), Ok((70, vec![9], "/srv".into())));
    }

    #[test]
    fn only_numbers_and_root_need_no_entry() {
        assert_eq!(ids("1000"), Ok((1000, vec![0], "/".into())));
        assert_eq!(ids("root:root"), Ok((0, vec![0], "/".into())));
        assert_eq!(ids("nobody"), Err("the guest has no user `nobody`".into()));
        assert_eq!(
            ids("app:wheel"),
            Err("the guest has no group `wheel`".into())
        );
    }
}
