//! Resolution of a container's user and groups, from the pod spec and the image's `/etc/passwd` and `/etc/group`.

use std::io;

use podium_shim_protocol::RunAs;
use thiserror::Error;

use crate::confined_root::ConfinedRoot;

/// A process's user and groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// The sorted supplementary groups, including the primary one.
    pub(crate) groups: Vec<u32>,
    /// The home directory; `/` by default.
    pub(crate) home: String,
}

#[derive(Debug, Error)]
pub(crate) enum IdentityError {
    /// No line of `/etc/passwd` has this name.
    #[error("unable to find user {0}: no matching entries in the image's /etc/passwd")]
    NoUser(String),
    /// No line of `/etc/group` has this name.
    #[error("unable to find group {0}: no matching entries in the image's /etc/group")]
    NoGroup(String),
    /// `runAsNonRoot` is set, but the user ID is 0.
    #[error("container has runAsNonRoot and would run as root")]
    Root,
    /// The ID is -1, which setresuid(2) takes to mean "unchanged". The process would then stay root.
    #[error("user or group ID {} is reserved", u32::MAX)]
    Reserved,
    /// The image's files cannot be read.
    #[error("cannot read the image's /etc/passwd or /etc/group")]
    Io(#[from] io::Error),
}

struct Passwd<'a> {
    name: &'a str,
    uid: u32,
    gid: u32,
    home: &'a str,
}

struct GroupLine<'a> {
    name: &'a str,
    gid: u32,
    members: &'a str,
}

/// Resolves the user and groups for a container whose root file system is `root`.
pub(crate) fn decide(root: &ConfinedRoot, run_as: &RunAs) -> Result<Identity, IdentityError> {
    let passwd = root.read("/etc/passwd")?.unwrap_or_default();
    let group = root.read("/etc/group")?.unwrap_or_default();
    let users: Vec<Passwd<'_>> = passwd.lines().filter_map(passwd_line).collect();
    let group_lines: Vec<GroupLine<'_>> = group.lines().filter_map(group_line).collect();
    let (image_user, image_group) =
        run_as.image_user.split_once(':').unwrap_or((&run_as.image_user, ""));
    let user = match run_as.uid {
        Some(uid) => uid.to_string(),
        None if image_user.is_empty() => "0".to_owned(),
        None => image_user.to_owned(),
    };
    // A name that happens to be all digits is a number, as in every other runtime.
    let (uid, account) = match user.parse::<u32>() {
        Ok(uid) => (uid, users.iter().find(|line| line.uid == uid)),
        Err(_) => match users.iter().find(|line| line.name == user) {
            Some(account) => (account.uid, Some(account)),
            None => return Err(IdentityError::NoUser(user)),
        },
    };
    let gid = match run_as.gid {
        Some(gid) => gid,
        // The image's group applies only together with the image's user.
        None if run_as.uid.is_none() && !image_group.is_empty() => {
            resolve_group(image_group, &group_lines)?
        }
        None => account.map_or(0, |account| account.gid),
    };
    if uid == u32::MAX || gid == u32::MAX {
        return Err(IdentityError::Reserved);
    }
    if run_as.non_root && uid == 0 {
        return Err(IdentityError::Root);
    }

    let mut groups = run_as.supplemental_groups.clone();
    groups.push(gid);
    if !run_as.strict_groups
        && let Some(account) = account
    {
        let has_user =
            |line: &&GroupLine<'_>| line.members.split(',').any(|name| name.trim() == account.name);
        groups.extend(group_lines.iter().filter(has_user).map(|line| line.gid));
    }
    groups.sort_unstable();
    groups.dedup();
    Ok(Identity { uid, gid, groups, home: home(&passwd, uid).unwrap_or_else(|| "/".to_owned()) })
}

/// Returns the ID of a group that is given by number or by name.
fn resolve_group(group: &str, lines: &[GroupLine<'_>]) -> Result<u32, IdentityError> {
    let named = || lines.iter().find(|line| line.name == group).map(|line| line.gid);
    group.parse().ok().or_else(named).ok_or_else(|| IdentityError::NoGroup(group.to_owned()))
}

/// Looks up a user's home directory in the contents of a passwd file.
pub(crate) fn home(passwd: &str, uid: u32) -> Option<String> {
    let home = passwd.lines().filter_map(passwd_line).find(|line| line.uid == uid)?.home;
    (!home.is_empty() && !home.contains('\0')).then(|| home.to_owned())
}

/// Parses a passwd(5) line: `name:password:uid:gid:comment:home:shell`. As in containerd, fields may be missing and an
/// unreadable gid is 0. A line without a readable uid is skipped; containerd would run that user as root.
fn passwd_line(line: &str) -> Option<Passwd<'_>> {
    let (name, uid, mut fields) = entry(line)?;
    let gid = fields.next().and_then(|gid| gid.parse().ok()).unwrap_or(0);
    Some(Passwd { name, uid, gid, home: fields.nth(1).unwrap_or_default() })
}

/// Parses a line of group(5): `name:password:gid:members`.
fn group_line(line: &str) -> Option<GroupLine<'_>> {
    let (name, gid, mut fields) = entry(line)?;
    Some(GroupLine { name, gid, members: fields.next().unwrap_or_default() })
}

/// Splits a line of `/etc/passwd` or `/etc/group` into the name, the ID and the remaining fields.
fn entry(line: &str) -> Option<(&str, u32, impl Iterator<Item = &str>)> {
    let mut fields = line.split(':').map(str::trim);
    let name = fields.next().filter(|name| !name.is_empty() && !name.starts_with('#'))?;
    Some((name, fields.nth(1)?.parse().ok()?, fields))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn root() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("etc")).unwrap();
        let passwd = "root:x:0:0:root:/root:/bin/sh\n# comment\nbroken:x\nredis:x:999:1000:,,,:/data:/bin/false\n";
        fs::write(root.path().join("etc/passwd"), passwd).unwrap();
        fs::write(
            root.path().join("etc/group"),
            "root:x:0:\nredis:x:1000:\ndisk:x:6:root,redis\nadm:x:4:redis\n",
        )
        .unwrap();
        root
    }

    fn of(run_as: &RunAs) -> Result<Identity, IdentityError> {
        let root = root();
        decide(&ConfinedRoot::open(root.path()).unwrap(), run_as)
    }

    fn image_user(user: &str) -> RunAs {
        RunAs { image_user: user.to_owned(), ..RunAs::default() }
    }

    #[test]
    fn image_user_resolves_as_in_docker() {
        let identity = |uid, gid, groups: &[u32], home: &str| Identity {
            uid,
            gid,
            groups: groups.to_vec(),
            home: home.to_owned(),
        };
        assert_eq!(of(&image_user("")).unwrap(), identity(0, 0, &[0, 6], "/root"));
        assert_eq!(of(&image_user("redis")).unwrap(), identity(999, 1000, &[4, 6, 1000], "/data"));
        assert_eq!(of(&image_user("999")).unwrap(), identity(999, 1000, &[4, 6, 1000], "/data"));
        assert_eq!(of(&image_user("redis:disk")).unwrap(), identity(999, 6, &[4, 6], "/data"));
        assert_eq!(of(&image_user("4711:4712")).unwrap(), identity(4711, 4712, &[4712], "/"));
        assert_eq!(of(&image_user("4711")).unwrap(), identity(4711, 0, &[0], "/"));
    }

    #[test]
    fn pod_spec_overrides_the_image_user() {
        let run_as = RunAs {
            uid: Some(5),
            gid: Some(7),
            supplemental_groups: vec![9, 7],
            ..image_user("redis:disk")
        };
        assert_eq!(
            of(&run_as).unwrap(),
            Identity { uid: 5, gid: 7, groups: vec![7, 9], home: "/".to_owned() }
        );
        let run_as = RunAs { uid: Some(5), ..image_user("redis:disk") };
        assert_eq!(of(&run_as).unwrap().gid, 0);
    }

    #[test]
    fn unknown_user_or_group_and_root_with_run_as_non_root_are_rejected() {
        assert!(of(&image_user("nosuch")).unwrap_err().to_string().contains("user nosuch"));
        assert!(of(&image_user("redis:nosuch")).unwrap_err().to_string().contains("group nosuch"));
        let run_as = RunAs { non_root: true, ..image_user("root") };
        assert!(matches!(of(&run_as), Err(IdentityError::Root)));
        assert!(of(&RunAs { non_root: true, ..image_user("redis") }).is_ok());
    }

    #[test]
    fn strict_groups_policy_ignores_group_memberships_from_the_image() {
        let run_as =
            RunAs { strict_groups: true, supplemental_groups: vec![9], ..image_user("redis") };
        assert_eq!(of(&run_as).unwrap().groups, [9, 1000]);
    }

    #[test]
    fn passwd_and_group_are_parsed_leniently() {
        let root = root();
        let passwd =
            b"#old:x:7:1::/old:\n+::::::\n  app:x:7:8:Ren\xe9:/app\r\nshort:x:9\nodd:x:10::::a:b";
        fs::write(root.path().join("etc/passwd"), passwd).unwrap();
        fs::write(
            root.path().join("etc/group"),
            b"#off:x:1:app\n\xff\n\ton:x:2:a, app \r\nbare:x:3",
        )
        .unwrap();
        let of =
            |user| decide(&ConfinedRoot::open(root.path()).unwrap(), &image_user(user)).unwrap();
        for user in ["app", "7", "app:"] {
            assert_eq!(
                of(user),
                Identity { uid: 7, gid: 8, groups: vec![2, 8], home: "/app".to_owned() }
            );
        }
        for (user, ids) in [("short", (9, 0)), ("odd", (10, 0)), (":bare", (0, 3))] {
            assert_eq!((of(user).uid, of(user).gid), ids, "{user}");
        }
    }

    #[test]
    fn id_minus_one_is_rejected() {
        for user in ["4294967295", "1:4294967295"] {
            assert!(matches!(of(&image_user(user)), Err(IdentityError::Reserved)), "{user}");
        }
    }
}
