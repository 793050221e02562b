//! `podium local fault`: injects machine and network faults into a local cluster.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use podium_local_cluster::fault::Fault;
use podium_local_cluster::layout::Layout;
use podium_local_cluster::links::{self, LinkEnd, LinkFault, parse_machine};
use serde_json::json;

use crate::rig::NameArgs;
use crate::rig::control::{self, Event, Request};
use crate::{duration, output, progress};

/// Options of `podium local fault`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    name: NameArgs,
    #[command(subcommand)]
    kind: Kind,
}

/// Machines are called n1, n2, n3…; `host` is the host as they see it: registry, DHCP, and the way to their API.
#[derive(Debug, Subcommand)]
enum Kind {
    /// Drop all traffic on a link.
    Cut(Link),
    /// Add latency to a link.
    Delay {
        #[command(flatten)]
        link: Link,
        /// Latency, such as 100ms or 2s.
        #[arg(value_name = "DURATION", value_parser = duration::parse)]
        delay: Duration,
        /// Maximum random extra latency per frame.
        #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "0ms")]
        jitter: Duration,
    },
    /// Drop a share of the frames on a link.
    Loss(LinkRateArgs),
    /// Duplicate a share of the frames on a link.
    Duplicate(LinkRateArgs),
    /// Reorder a share of the frames on a link.
    Reorder(LinkRateArgs),
    /// Silently drop packets above a size (an MTU black hole).
    Mtu {
        #[command(flatten)]
        link: Link,
        /// Largest packet size that passes, such as 1400.
        bytes: u16,
    },
    /// Partition the network into groups of machines.
    Partition {
        /// Comma-separated groups. Unlisted machines form one more. All groups reach the host unless one lists `host`.
        #[arg(required = true, value_parser = group)]
        groups: Vec<Group>,
    },
    /// Disconnect a machine from all others and from the host.
    Isolate {
        /// The machine.
        #[arg(value_parser = machine)]
        machine: u16,
    },
    /// Remove link faults: all, one machine's, or those between two machines.
    Heal {
        /// One end of the link.
        from: Option<LinkEnd>,
        /// The other end.
        to: Option<LinkEnd>,
    },
    /// Pause a machine's CPUs.
    Pause(Machine),
    /// Resume a paused machine.
    Resume(Machine),
    /// Cut a machine's power.
    PowerOff(Machine),
    /// Power a machine on.
    PowerOn(Machine),
    /// Power-cycle a machine.
    #[command(alias = "reset")]
    PowerCycle(Machine),
    /// Set a machine's hardware clock for subsequent boots.
    Clock {
        /// The machine.
        #[arg(value_parser = machine)]
        machine: u16,
        /// UTC time, such as 1970-01-01 or 2030-01-31T12:00:00, or `now` for the cluster's time.
        time: String,
    },
    /// Shift the time server, and the hardware clocks for subsequent boots.
    Time {
        /// Offset from the host's time, such as 1d, 90s or -2h; `now` for none; `silent` to stop responding.
        #[arg(value_parser = time, allow_hyphen_values = true)]
        time: ClockOffset,
    },
    /// Skew one machine's clock. Takes effect within a minute.
    Skew {
        /// The machine.
        #[arg(value_parser = machine)]
        machine: u16,
        /// Offset from the cluster's time, such as 5m or -90s; `now` for none.
        #[arg(value_parser = offset, allow_hyphen_values = true)]
        by: i64,
    },
    /// Stop the upstream DNS server from responding.
    #[command(alias = "silent-names")]
    DnsOutage(HealArgs),
    /// Throttle a machine's disk.
    SlowDisk {
        #[command(flatten)]
        machine: Machine,
        /// I/O operations per second.
        #[arg(long = "iops", alias = "requests", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..), value_name = "IOPS")]
        requests: u32,
        #[command(flatten)]
        undo: HealArgs,
    },
    /// Add a network interface without a driver at the machine's next boot.
    #[command(alias = "strange-card")]
    UnsupportedNic {
        #[command(flatten)]
        machine: Machine,
        #[command(flatten)]
        undo: HealArgs,
    },
    /// Destructive: replace a powered-off machine's disk with a blank one.
    ReplaceDisk(Machine),
    /// Assign every machine a new address at its next boot.
    Readdress,
    /// List active link faults.
    List,
}

#[derive(Debug, Args)]
struct Machine {
    /// The machine.
    #[arg(value_parser = machine)]
    machine: u16,
}

#[derive(Debug, Args)]
struct HealArgs {
    /// Remove this fault.
    #[arg(long)]
    heal: bool,
}

#[derive(Debug, Args)]
struct Link {
    /// One end of the link.
    from: LinkEnd,
    /// The other end, or `all` for every other machine.
    #[arg(value_parser = other)]
    to: LinkPeer,
    /// Affect only traffic from FROM to TO.
    #[arg(long)]
    one_way: bool,
}

#[derive(Debug, Args)]
struct LinkRateArgs {
    #[command(flatten)]
    link: Link,
    /// Share of frames, such as 10% or 0.5%.
    #[arg(value_parser = per_mille)]
    rate: u16,
}

/// A link's second end; `None` means all machines.
#[derive(Clone, Copy, Debug)]
struct LinkPeer(Option<LinkEnd>);

/// Offset from the host clock in milliseconds; `None` disables the time server.
#[derive(Clone, Copy, Debug)]
struct ClockOffset(Option<i64>);

#[derive(Clone, Debug)]
struct Group(Vec<LinkEnd>);

impl Link {
    fn path(&self) -> links::Path {
        links::Path { from: self.from, to: self.to.0, one_way: self.one_way }
    }
}

/// Injects a fault, or lists the link faults.
pub(crate) fn run(dir: &Path, options: Options) -> anyhow::Result<()> {
    let layout = Layout::new(dir, &options.name.name)?;
    let Some(fault) = to_fault(options.kind) else {
        let links = control::status(&layout)?.links;
        let summary = if links.is_empty() { "no link faults".to_owned() } else { links.join("\n") };
        return output::print_result(&json!({"links": links}), summary);
    };
    if matches!(fault, Fault::ReplaceDisk(_)) {
        progress::note("podium: warning: this erases the machine's identity, volumes and pod data");
    }
    match control::send_request(&layout, &Request::Fault(fault))? {
        Event::Done => output::print_result(&json!({"cluster": layout.name()}), ""),
        other => Err(control::unexpected(&other)),
    }
}

/// Converts a subcommand to a fault; `None` for the list command.
fn to_fault(kind: Kind) -> Option<Fault> {
    Some(match kind {
        Kind::Cut(link) => Fault::Link(LinkFault::Cut(link.path())),
        Kind::Delay { link, delay, jitter } => {
            Fault::Link(LinkFault::Delay { path: link.path(), delay, jitter })
        }
        Kind::Loss(arguments) => {
            Fault::Link(LinkFault::Loss(arguments.link.path(), arguments.rate))
        }
        Kind::Duplicate(arguments) => {
            Fault::Link(LinkFault::Duplicate(arguments.link.path(), arguments.rate))
        }
        Kind::Reorder(arguments) => {
            Fault::Link(LinkFault::Reorder(arguments.link.path(), arguments.rate))
        }
        Kind::Mtu { link, bytes } => Fault::Link(LinkFault::Mtu(link.path(), bytes)),
        Kind::Partition { groups } => {
            Fault::Link(LinkFault::Partition(groups.into_iter().map(|group| group.0).collect()))
        }
        Kind::Isolate { machine } => Fault::Link(LinkFault::Isolate(machine)),
        Kind::Heal { from, to } => {
            let path = from.map(|from| links::Path { from, to, one_way: false });
            Fault::Link(LinkFault::Heal(path))
        }
        Kind::Pause(arguments) => Fault::Pause(arguments.machine),
        Kind::Resume(arguments) => Fault::Resume(arguments.machine),
        Kind::PowerOff(arguments) => Fault::PowerOff(arguments.machine),
        Kind::PowerOn(arguments) => Fault::PowerOn(arguments.machine),
        Kind::PowerCycle(arguments) => Fault::Reset(arguments.machine),
        Kind::Clock { machine, time } => Fault::Clock(machine, (time != "now").then_some(time)),
        Kind::Time { time } => Fault::Time(time.0),
        Kind::Skew { machine, by } => Fault::Skew(machine, by),
        Kind::DnsOutage(undo) => Fault::Names(undo.heal),
        Kind::SlowDisk { machine, requests, undo } => {
            Fault::SlowDisk(machine.machine, (!undo.heal).then_some(requests))
        }
        Kind::UnsupportedNic { machine, undo } => {
            Fault::UnsupportedNic(machine.machine, !undo.heal)
        }
        Kind::ReplaceDisk(arguments) => Fault::ReplaceDisk(arguments.machine),
        Kind::Readdress => Fault::Readdress,
        Kind::List => return None,
    })
}

fn machine(text: &str) -> anyhow::Result<u16> {
    parse_machine(text)
}

fn other(text: &str) -> anyhow::Result<LinkPeer> {
    if text == "all" { Ok(LinkPeer(None)) } else { Ok(LinkPeer(Some(text.parse()?))) }
}

fn group(text: &str) -> anyhow::Result<Group> {
    Ok(Group(text.split(',').map(str::parse).collect::<anyhow::Result<_>>()?))
}

fn time(text: &str) -> anyhow::Result<ClockOffset> {
    Ok(ClockOffset((text != "silent").then(|| offset(text)).transpose()?))
}

/// Parses `90s`, `-2h` or `now` into milliseconds.
fn offset(text: &str) -> anyhow::Result<i64> {
    let (sign, length) = text.strip_prefix('-').map_or((1, text), |length| (-1, length));
    let length = if text == "now" { Duration::ZERO } else { duration::parse(length)? };
    Ok(sign * i64::try_from(length.as_millis())?)
}

/// Parses `10%` or `0.5%` into per mille.
fn per_mille(text: &str) -> anyhow::Result<u16> {
    let number = text.strip_suffix('%').unwrap_or(text);
    let percent: f64 = number
        .parse()
        .with_context(|| format!("invalid percentage {text:?}: expected a value such as 10%"))?;
    if !(0.0..=100.0).contains(&percent) {
        bail!("{text:?} must be between 0% and 100%");
    }
    // Truncation is exact: the value is whole and small.
    Ok((percent * 10.0).round() as u16)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct FaultCommandLine {
        #[command(flatten)]
        options: Options,
    }

    fn parsed(words: &str) -> Fault {
        let line = FaultCommandLine::try_parse_from(["fault"].into_iter().chain(words.split(' ')));
        to_fault(line.expect(words).options.kind).expect("a fault")
    }

    const N1: LinkEnd = LinkEnd::Machine(0);
    const N2: LinkEnd = LinkEnd::Machine(1);

    #[test]
    fn fault_arguments_parse_to_expected_faults() {
        let both = links::Path { from: N1, to: Some(N2), one_way: false };
        let all = links::Path { from: N1, to: None, one_way: true };
        let host = links::Path { from: N1, to: Some(LinkEnd::Host), one_way: false };
        let (delay, jitter) = (Duration::from_millis(1500), Duration::from_millis(20));
        for (words, expected) in [
            ("cut n1 n2", Fault::Link(LinkFault::Cut(both))),
            ("cut n1 host", Fault::Link(LinkFault::Cut(host))),
            ("loss n1 all 0.5% --one-way", Fault::Link(LinkFault::Loss(all, 5))),
            ("reorder n1 n2 25%", Fault::Link(LinkFault::Reorder(both, 250))),
            (
                "delay n1 n2 1.5s --jitter 20ms",
                Fault::Link(LinkFault::Delay { path: both, delay, jitter }),
            ),
            (
                "partition n1 n2,host",
                Fault::Link(LinkFault::Partition(vec![vec![N1], vec![N2, LinkEnd::Host]])),
            ),
            ("heal", Fault::Link(LinkFault::Heal(None))),
            ("heal n1 n2", Fault::Link(LinkFault::Heal(Some(both)))),
            ("power-off n2", Fault::PowerOff(1)),
            ("clock n2 1970-01-01", Fault::Clock(1, Some("1970-01-01".to_owned()))),
            ("clock n2 now", Fault::Clock(1, None)),
            ("time 1d", Fault::Time(Some(86_400_000))),
            ("time -2h", Fault::Time(Some(-7_200_000))),
            ("time now", Fault::Time(Some(0))),
            ("time silent", Fault::Time(None)),
            ("mtu n1 n2 1400", Fault::Link(LinkFault::Mtu(both, 1400))),
            ("skew n2 -5m", Fault::Skew(1, -300_000)),
            ("silent-names", Fault::Names(false)),
            ("slow-disk n2", Fault::SlowDisk(1, Some(1))),
            ("slow-disk n2 --heal", Fault::SlowDisk(1, None)),
            ("strange-card n2", Fault::UnsupportedNic(1, true)),
        ] {
            assert_eq!(parsed(words), expected, "{words}");
        }
    }

    #[test]
    fn invalid_fault_arguments_are_rejected() {
        for words in ["cut n1", "cut n1 3", "delay n1 n2 fast", "loss n1 n2 101%", "pause host"] {
            let line =
                FaultCommandLine::try_parse_from(["fault"].into_iter().chain(words.split(' ')));
            assert!(line.is_err(), "{words}");
        }
    }
}
