//! The sources of `podium up`'s options, in their order of precedence: the command line, the rig file, and what the cluster
//! remembers. Each becomes a list of flags, so the file takes whatever the command does.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use podium_client::exit::ExitReason;
use podium_local_cluster::layout::Layout;

use super::file::{self, RigFile};
use super::options::Options;

/// The file in a cluster's directory with the path of its rig file.
const RIG_FILE: &str = "rig-file";
/// The empty file in a cluster's directory that keeps it offline.
const OFFLINE: &str = "offline";
/// The file in a cluster's directory that names the [`MACHINE_FLAGS`] typed at its last start. It has no values,
/// because a config patch may have a password.
const LAST_FLAGS: &str = "last-flags";
/// The flags without which a cluster restarts with other machines or another network. `--disk`, `--random-disk` and
/// `--clock` are meant for one start.
const MACHINE_FLAGS: [&str; 25] = [
    "nodes",
    "memory",
    "cpus",
    "uefi",
    "bios",
    "image",
    "machine-image",
    "config-patch",
    "mount",
    "ca-certificates",
    "forward",
    "subnet",
    "nat",
    "ipv6",
    "mtu",
    "dns",
    "no-serial",
    "nics",
    "connected-nic",
    "management-nic",
    "forward-delay",
    "disk-bus",
    "sector-size",
    "disk-iops",
    "guest-agent",
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Flag {
    /// The long name, without dashes before it.
    pub(super) name: String,
    pub(super) value: Option<OsString>,
}

/// The command line of `podium up`.
#[derive(Debug)]
pub(crate) struct Invocation {
    pub(crate) options: Options,
    /// The flags that were typed.
    given: Vec<Flag>,
}

/// The options from all sources.
pub(super) struct Resolved {
    pub(super) options: Options,
    /// What a kind config asks for in vain.
    pub(super) unused_settings: Vec<String>,
    /// The flags of the cluster's last start, such as `--memory`, that no source repeats.
    pub(super) dropped_flags: Vec<String>,
}

impl Flag {
    pub(super) fn new(name: &str, value: impl AsRef<OsStr>) -> Self {
        Self { name: name.to_owned(), value: Some(value.as_ref().to_owned()) }
    }

    pub(super) fn switch(name: &str) -> Self {
        Self { name: name.to_owned(), value: None }
    }

    fn to_word(&self) -> OsString {
        let mut word = OsString::from(format!("--{}", self.name));
        if let Some(value) = &self.value {
            word.push("=");
            word.push(value);
        }
        word
    }
}

pub(super) fn describe_flags() -> Command {
    Options::augment_args(Command::new("up").no_binary_name(true))
}

impl Args for Invocation {
    fn augment_args(command: Command) -> Command {
        Options::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Options::augment_args_for_update(command)
    }
}

impl FromArgMatches for Invocation {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut given = Vec::new();
        for argument in describe_flags().get_arguments() {
            let id = argument.get_id().as_str();
            let Some(name) = argument
                .get_long()
                .filter(|_| matches.value_source(id) == Some(ValueSource::CommandLine))
            else {
                continue;
            };
            if argument.get_action().takes_values() {
                given.extend(
                    matches.get_raw(id).into_iter().flatten().map(|value| Flag::new(name, value)),
                );
            } else {
                given.push(Flag::switch(name));
            }
        }
        Ok(Self { options: Options::from_arg_matches(matches)?, given })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Invocation {
    pub(super) fn resolve(&self, dir: &Path) -> anyhow::Result<Resolved> {
        let Options { file, no_file, name, .. } = &self.options;
        let layout = Layout::new(dir, &name.name)?;
        let (path, content) = match file {
            Some(path) => (
                Some(std::path::absolute(path)?),
                file::read(path).with_context(|| path.display().to_string())?,
            ),
            None if *no_file => (None, RigFile::default()),
            None => read_remembered(&layout)?,
        };
        let mut flags = merge(&self.given, content.flags);
        let mut options =
            parse(&flags).with_context(|| path.as_deref().unwrap_or(dir).display().to_string())?;
        if Layout::new(dir, &options.name.name)?.cluster().join(OFFLINE).exists()
            && !options.online
            && !options.network.offline
        {
            flags.push(Flag::switch("offline"));
            options = parse(&flags).context("the cluster stays offline until you pass --online")?;
        }
        options.file = path;
        let dropped_flags = list_dropped(&Layout::new(dir, &options.name.name)?, &flags);
        Ok(Resolved { options, unused_settings: content.unused_settings, dropped_flags })
    }

    /// Stores the names of the typed flags, so that the next start can warn of those that it lacks.
    pub(super) fn record_flags(&self, layout: &Layout) -> anyhow::Result<()> {
        let is_given = |name: &&str| self.given.iter().any(|flag| flag.name == *name);
        let names: Vec<&str> = MACHINE_FLAGS.into_iter().filter(is_given).collect();
        let path = layout.cluster().join(LAST_FLAGS);
        fs::write(&path, names.join("\n")).with_context(|| path.display().to_string())
    }

    /// Returns the supervisor's arguments, in which `overrides` take the place of typed flags. It reads the rig file
    /// itself, because other users can see its arguments, and a config patch may have a password.
    pub(super) fn to_arguments(&self, overrides: &[Flag]) -> Vec<OsString> {
        let flags = merge(overrides, self.given.clone());
        ["up".into()].into_iter().chain(flags.iter().map(Flag::to_word)).collect()
    }
}

fn list_dropped(layout: &Layout, flags: &[Flag]) -> Vec<String> {
    // A new cluster has no such file, and a warning must not prevent a start.
    let names = fs::read_to_string(layout.cluster().join(LAST_FLAGS)).unwrap_or_default();
    let dropped = names.lines().filter(|name| flags.iter().all(|flag| flag.name != *name));
    dropped.map(|name| format!("--{name}")).collect()
}

fn read_remembered(layout: &Layout) -> anyhow::Result<(Option<PathBuf>, RigFile)> {
    let path = match fs::read(layout.cluster().join(RIG_FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok((None, RigFile::default())),
        bytes => PathBuf::from(OsString::from_vec(bytes?)),
    };
    let mut content = file::read(&path).with_context(|| {
        format!(
            "cluster {} was started from {}; pass --file for another rig file, or --no-file",
            layout.name(),
            path.display()
        )
    })?;
    content.flags.retain(|flag| flag.name != "name");
    content.flags.push(Flag::new("name", layout.name()));
    Ok((Some(path), content))
}

/// Stores what the next `podium up` of this cluster starts from.
pub(super) fn remember(
    layout: &Layout,
    file: Option<&Path>,
    is_offline: bool,
) -> anyhow::Result<()> {
    let file = file.map(|path| path.as_os_str().as_encoded_bytes());
    for (name, content) in [(RIG_FILE, file), (OFFLINE, is_offline.then_some(&[][..]))] {
        let path = layout.cluster().join(name);
        match content.map_or_else(|| fs::remove_file(&path), |content| fs::write(&path, content)) {
            Err(error) if content.is_none() && error.kind() == ErrorKind::NotFound => {}
            result => result.with_context(|| path.display().to_string())?,
        }
    }
    Ok(())
}

/// Adds those of `others` that no `preferred` flag repeats or rules out. Config patches add up.
fn merge(preferred: &[Flag], mut others: Vec<Flag>) -> Vec<Flag> {
    let command = describe_flags();
    let find = |flag: &Flag| {
        command.get_arguments().find(|argument| argument.get_long() == Some(&flag.name))
    };
    let rules_out = |left: &Arg, right: &Arg| command.get_arg_conflicts_with(left).contains(&right);
    others.retain(|other| {
        let mut pairs = preferred.iter().filter_map(|flag| find(flag).zip(find(other)));
        other.name == "config-patch"
            || !pairs.any(|(left, right)| {
                left == right || rules_out(left, right) || rules_out(right, left)
            })
    });
    [others, preferred.to_vec()].concat()
}

fn parse(flags: &[Flag]) -> anyhow::Result<Options> {
    let matches = describe_flags().try_get_matches_from(flags.iter().map(Flag::to_word));
    matches.and_then(|matches| Options::from_arg_matches(&matches)).map_err(|error| {
        // The usage and the hint about --help follow an empty line.
        let message = error.to_string();
        ExitReason::Usage
            .because(message.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(dir: &Path, line: &str) -> anyhow::Result<Options> {
        let matches = describe_flags().try_get_matches_from(line.split_whitespace())?;
        Ok(Invocation::from_arg_matches(&matches)?.resolve(dir)?.options)
    }

    #[test]
    fn flags_override_the_file_which_the_cluster_remembers() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let (dir, file) = (directory.path(), directory.path().join("rig.yaml"));
        fs::write(
            &file,
            "{kind: Rig, name: shop, nodes: 5, memory: 2G, uefi: true, offline: true, forward: ['1:1']}",
        )?;
        let options =
            resolve(dir, &format!("-f {} --nodes 3 --bios --forward 2:2", file.display()))?;
        assert_eq!(
            (options.name.name.as_str(), options.nodes, options.memory, options.uefi),
            ("shop", 3, 2048, false)
        );
        assert_eq!(options.forwards, ["2:2".parse()?]);

        let layout = Layout::new(dir, "copy")?;
        fs::create_dir_all(layout.cluster())?;
        remember(&layout, options.file.as_deref(), true)?;
        let options = resolve(dir, "--name copy")?;
        assert_eq!((options.name.name.as_str(), options.nodes), ("copy", 5));
        assert!(!resolve(dir, "--name copy --online")?.network.offline);
        fs::remove_file(&file)?;
        assert!(format!("{:#}", resolve(dir, "--name copy").unwrap_err()).contains("or --no-file"));
        assert!(resolve(dir, "--name copy --no-file")?.network.offline);
        assert!(
            format!("{:#}", resolve(dir, "--name copy --no-file --dns ::1").unwrap_err())
                .contains("pass --online")
        );
        Ok(())
    }

    #[test]
    fn a_restart_lists_the_machine_flags_that_no_source_repeats() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let (dir, file) = (directory.path(), directory.path().join("rig.yaml"));
        let parse_line = |line: &str| {
            let matches = describe_flags().get_matches_from(line.split_whitespace());
            Invocation::from_arg_matches(&matches).unwrap()
        };
        let dropped = |line: &str| parse_line(line).resolve(dir).unwrap().dropped_flags;
        assert!(dropped("--name shop").is_empty());

        let layout = Layout::new(dir, "shop")?;
        fs::create_dir_all(layout.cluster())?;
        parse_line("--name shop --nodes 1 --memory 2G --uefi --wait").record_flags(&layout)?;
        assert_eq!(dropped("--name shop"), ["--nodes", "--memory", "--uefi"]);
        assert!(dropped("--name other").is_empty());
        fs::write(&file, "{kind: Rig, name: shop, memory: 1G}")?;
        assert_eq!(dropped(&format!("-f {} --nodes 2", file.display())), ["--uefi"]);

        let command = describe_flags();
        for name in MACHINE_FLAGS {
            assert!(command.get_arguments().any(|it| it.get_long() == Some(name)), "{name}");
        }
        let heading = Some(crate::rig::hardware::HEADING);
        let hardware = command.get_arguments().filter(|it| it.get_help_heading() == heading);
        let mut others: Vec<&str> = hardware.filter_map(Arg::get_long).collect();
        others.retain(|name| !MACHINE_FLAGS.contains(name));
        assert_eq!(others, ["random-disk", "clock"]);
        Ok(())
    }

    #[test]
    fn invalid_value_in_the_file_is_named_with_its_flag() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("rig.yaml");
        for (content, expected) in [
            ("memory: 2X", "--memory"),
            ("configPatch: {cluster: {overlai: vxlan}}", "cluster.overlai"),
        ] {
            fs::write(&file, content)?;
            let error = format!(
                "{:#}",
                resolve(directory.path(), &format!("-f {}", file.display())).unwrap_err()
            );
            assert!(error.contains("rig.yaml: ") && error.contains(expected), "{error}");
        }
        Ok(())
    }
}
