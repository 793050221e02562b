//! The NICs that each configured link has used, stored on STATE (compare udev's former `70-persistent-net.rules`).
//!
//! The kernel names NICs in the order in which it finds them, so a new one can take the name and position of another.
//! The file has one line per link: its MAC addresses, and the link's selector. A line applies for as long as a link has
//! that selector.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use podium_init::config::{Link, LinkKind, Network, PortMatch};
use podium_init::hardware::{self, NetworkPort};
use podium_init::protocol::NetworkStatus;

use crate::console::warn;

pub(super) const FILE: &str = "/var/lib/podium/machine/nics";
/// Some NICs have another random MAC address after each boot.
const MACS_PER_LINK_MAX: usize = 4;

/// The MAC addresses of each link, oldest first, so that a link returns to a NIC that was missing for a while. Bonds
/// and VLANs have none.
pub(super) type Pins = Vec<Vec<String>>;

/// Lists the NICs in the order in which the kernel has found them.
pub(super) fn list_ports() -> Vec<NetworkPort> {
    let mut ports = hardware::ports();
    ports.sort_by_key(|port| port.name.len());
    ports
}

/// Reads the MAC addresses of the NICs that each link has used. Each line of the file is `MAC,MAC SELECTOR`, and links
/// with equal selectors get their lines in order. A missing file pins nothing.
///
/// If the file cannot be read, the result has no entry for any link. [`update`] adds none, so the NICs that the links
/// get meanwhile do not replace the stored ones.
pub(super) fn load(file: &Path, network: &Network) -> Pins {
    let bytes = match fs::read(file) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        // A machine that may be on the wrong NIC is more useful than one without a network.
        Err(error) => {
            warn(&format!("cannot read {}, so links may change NICs: {error}", file.display()));
            return Pins::new();
        }
    };
    // A damaged line does not affect the others.
    let text = String::from_utf8_lossy(&bytes);
    let mut lines: Vec<(&str, &str)> =
        text.lines().filter_map(|line| line.split_once(' ')).collect();
    let mut pins = Pins::new();
    for link in &network.links {
        let selector = describe(link);
        let position = lines.iter().position(|(_, stored)| *stored == selector);
        let macs = position.map_or("", |position| lines.remove(position).0);
        // A NIC that another link's selector now names by its MAC address is no longer pinned to this link.
        let is_taken = |mac: &str| is_selected_by_mac(network, mac) && !selector.contains(mac);
        let kept = macs.split_terminator(',').filter(|mac| !is_taken(mac));
        pins.push(kept.map(str::to_owned).collect());
    }
    pins
}

fn is_selected_by_mac(network: &Network, mac: &str) -> bool {
    let mut selectors = network.links.iter().flat_map(|link| match &link.kind {
        LinkKind::Port(selector) => std::slice::from_ref(selector),
        LinkKind::Bond { ports, .. } => ports.as_slice(),
        LinkKind::Vlan { .. } => &[],
    });
    selectors.any(|selector| selector.mac.as_deref() == Some(mac))
}

pub(super) fn save(file: &Path, network: &Network, pins: &Pins) -> io::Result<()> {
    let partial = file.with_extension("partial");
    let mut output = File::create(&partial)?;
    for (link, macs) in network.links.iter().zip(pins) {
        writeln!(output, "{} {}", macs.join(","), describe(link))?;
    }
    output.sync_all()?;
    fs::rename(partial, file)
}

fn describe(link: &Link) -> String {
    let LinkKind::Port(PortMatch { name, mac, driver, pci }) = &link.kind else {
        return link.name.clone();
    };
    [name, mac, driver, pci].map(|glob| glob.as_deref().unwrap_or("*")).join(" ")
}

/// Returns the MAC address of the NIC that each link gets with these pins.
pub(super) fn resolve(
    network: &Network,
    pins: &Pins,
    ports: &[NetworkPort],
) -> Vec<Option<String>> {
    let links = network.links.iter().zip(network.assign(ports, pins));
    let find_mac = |(link, ports): (&Link, Vec<&NetworkPort>)| match link.kind {
        LinkKind::Port(_) => ports.first().map(|port| port.mac.clone()),
        LinkKind::Bond { .. } | LinkKind::Vlan { .. } => None,
    };
    links.map(find_mac).collect()
}

/// Pins each link to its `current` NIC if that has a carrier. A NIC without one may well be the wrong one.
pub(super) fn update(stored: &Pins, current: Vec<Option<String>>, status: &NetworkStatus) -> Pins {
    let connected = status.links.iter().filter(|link| link.carrier);
    let connected: Vec<String> =
        connected.map(|link| link.mac.map(|byte| format!("{byte:02x}")).join(":")).collect();
    let mut updated = stored.clone();
    for (macs, current) in updated.iter_mut().zip(current) {
        if let Some(mac) = current.filter(|mac| connected.contains(mac) && !macs.contains(mac)) {
            macs.truncate(MACS_PER_LINK_MAX - 1);
            macs.push(mac);
        }
    }
    updated
}

#[cfg(test)]
mod tests {
    use podium_init::config::Addressing;
    use podium_init::protocol::LinkStatus;

    use super::*;

    /// Each link selects a name, or any NIC.
    fn build_network(names: &[Option<&str>]) -> Network {
        let build_link = |name: &Option<&str>| Link {
            name: String::new(),
            kind: LinkKind::Port(PortMatch {
                name: name.map(str::to_owned),
                ..PortMatch::default()
            }),
            addressing: Addressing::default(),
        };
        Network { links: names.iter().map(build_link).collect(), ..Network::default() }
    }

    fn format_mac(card: u8) -> String {
        format!("02:00:00:00:00:{card:02x}")
    }

    fn build_pins(links: &[&[u8]]) -> Pins {
        links.iter().map(|cards| cards.iter().copied().map(format_mac).collect()).collect()
    }

    fn build_choice(cards: &[u8]) -> Vec<Option<String>> {
        cards.iter().map(|card| Some(format_mac(*card))).collect()
    }

    fn build_link_status(card: u8, carrier: bool) -> LinkStatus {
        LinkStatus {
            name: String::new(),
            mac: [2, 0, 0, 0, 0, card],
            mtu: 1500,
            carrier,
            addresses: Vec::new(),
            lease: String::new(),
        }
    }

    /// Names the cards as the kernel does.
    fn build_ports(cards: &[u8]) -> Vec<NetworkPort> {
        let build_port = |(index, card): (usize, &u8)| NetworkPort {
            name: format!("eth{index}"),
            mac: format_mac(*card),
            ..NetworkPort::default()
        };
        cards.iter().enumerate().map(build_port).collect()
    }

    #[test]
    fn links_keep_their_nics_when_an_earlier_one_is_added() {
        for names in [[None, None], [Some("eth0"), Some("eth1")]] {
            let (network, ports) = (build_network(&names), build_ports(&[9, 1, 2]));
            assert_eq!(resolve(&network, &build_pins(&[&[], &[]]), &ports), build_choice(&[9, 1]));
            assert_eq!(
                resolve(&network, &build_pins(&[&[1], &[2]]), &ports),
                build_choice(&[1, 2])
            );
        }
    }

    #[test]
    fn link_whose_nic_is_gone_takes_one_that_is_not_pinned() {
        let network = build_network(&[None, None]);
        let resolved = resolve(&network, &build_pins(&[&[1], &[2]]), &build_ports(&[2, 9]));
        assert_eq!(resolved, build_choice(&[9, 2]));
    }

    #[test]
    fn link_stays_on_a_replacement_until_its_first_nic_returns() {
        let (network, pins) = (build_network(&[Some("eth0")]), build_pins(&[&[1, 2]]));
        assert_eq!(resolve(&network, &pins, &build_ports(&[9, 2])), build_choice(&[2]));
        assert_eq!(resolve(&network, &pins, &build_ports(&[2, 1])), build_choice(&[1]));
    }

    #[test]
    fn mac_address_of_several_nics_pins_none_of_them() {
        let (network, ports) = (build_network(&[Some("eth1")]), build_ports(&[1, 1]));
        assert_eq!(network.assign(&ports, &build_pins(&[&[1]]))[0][0].name, "eth1");
    }

    #[test]
    fn only_a_nic_with_a_carrier_is_pinned() {
        let links = vec![
            build_link_status(1, true),
            build_link_status(2, false),
            build_link_status(3, true),
        ];
        let status = NetworkStatus { links, ..NetworkStatus::default() };
        let stored = build_pins(&[&[5, 6, 7, 8], &[], &[3, 9]]);
        let updated = update(&stored, build_choice(&[1, 2, 3]), &status);
        assert_eq!(updated, build_pins(&[&[5, 6, 7, 1], &[], &[3, 9]]));
    }

    #[test]
    fn stored_pins_follow_their_selectors() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let (file, mut network) =
            (directory.path().join("nics"), build_network(&[Some("eth0"), None]));
        assert_eq!(load(&file, &network), build_pins(&[&[], &[]]));
        let pins = build_pins(&[&[1, 2], &[]]);
        save(&file, &network, &pins)?;
        let stored = "02:00:00:00:00:01,02:00:00:00:00:02 eth0 * * *\n * * * *\n";
        assert_eq!(fs::read_to_string(&file)?, stored);
        network.links[0].addressing.dhcp = true;
        assert_eq!(load(&file, &network), pins);
        assert_eq!(load(&file, &build_network(&[Some("eth1"), None])), build_pins(&[&[], &[]]));
        assert_eq!(load(&file, &build_network(&[Some("eth0")])), build_pins(&[&[1, 2]]));
        let mut grown = build_network(&[None, Some("eth0"), Some("eth0")]);
        assert_eq!(load(&file, &grown), build_pins(&[&[], &[1, 2], &[]]));
        grown.links[0].kind =
            LinkKind::Port(PortMatch { mac: Some(format_mac(1)), ..PortMatch::default() });
        assert_eq!(load(&file, &grown), build_pins(&[&[], &[2], &[]]));
        Ok(())
    }

    #[test]
    fn unreadable_file_leaves_links_their_nics_but_is_not_replaced() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let network = build_network(&[None]);
        let pins = load(directory.path(), &network);
        let current = resolve(&network, &pins, &build_ports(&[9]));
        assert_eq!(current, build_choice(&[9]));
        let links = vec![build_link_status(9, true)];
        assert_eq!(
            update(&pins, current, &NetworkStatus { links, ..NetworkStatus::default() }),
            pins
        );
        Ok(())
    }

    #[test]
    fn damaged_line_leaves_the_other_pins() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("nics");
        fs::write(&file, b"\xff\xff\n02:00:00:00:00:02 eth1 * * *\n")?;
        let network = build_network(&[Some("eth0"), Some("eth1")]);
        assert_eq!(load(&file, &network), build_pins(&[&[], &[2]]));
        Ok(())
    }

    #[test]
    fn nic_pins_format_matches_its_fixtures() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("nics");
        let mut network = build_network(&[Some("eth0"), None, None]);
        network.links[1].kind = LinkKind::Port(PortMatch {
            name: None,
            mac: Some(format_mac(3)),
            driver: Some("igb".to_owned()),
            pci: Some("0000:01:00.*".to_owned()),
        });
        let pins = build_pins(&[&[1, 2], &[3], &[]]);
        save(&file, &network, &pins)?;
        assert_eq!(load(&file, &network), pins);
        podium_formats::Format::new("nic-pins", 1)
            .bytes("path", FILE)
            .bytes("text", fs::read(file)?)
            .check();
        Ok(())
    }
}
