//! The console's questions and answers, without I/O.
//!
//! ```text
//!  Menu ── address ──► Nic ──► Vlan ──► Address ──► Gateway ──► Nameserver ──► Command::SetAddress
//!    ├──── erase ────► Erase ── the disk's name ──► Command::Erase
//!    └──── reboot, stay ──► Command::Reboot, Command::Stay
//! ```
//!
//! Commands are words rather than keys, so that neither noise on a serial line nor a stray key starts one.

use std::net::IpAddr;

use podium_init::config::Cidr;
use podium_init::protocol::WipeScope;

use super::{Command, EraseOffer, Menu, Nic};
use crate::network::TypedAddress;

const VLAN_IDS: std::ops::RangeInclusive<u16> = 1..=4094;

/// The conversation on one terminal.
#[derive(Debug, Default)]
pub(super) struct Dialog {
    question: Question,
    typed: TypedAddress,
    /// A remark on the last answer.
    remark: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Question {
    #[default]
    Menu,
    Nic,
    Vlan,
    Address,
    Gateway,
    Nameserver,
    Erase(EraseOffer),
}

/// The effect of an answer.
enum Outcome {
    Ask(Question),
    /// The question is repeated with this remark.
    Repeat(String),
    /// The menu returns with this remark.
    Abandon(&'static str),
    Send(Command),
}

impl Dialog {
    pub(super) fn is_at_menu(&self) -> bool {
        self.question == Question::Menu
    }

    /// Returns the paragraphs to show. The last one is the prompt.
    pub(super) fn ask(&self, menu: &Menu) -> Vec<String> {
        let prompt = |text: &str| vec![text.to_owned()];
        let question = match &self.question {
            Question::Menu => list_menu(menu),
            Question::Nic => {
                let nics = menu.nics.iter().map(describe_nic);
                nics.chain(["Network interface:".to_owned()]).collect()
            }
            Question::Vlan => prompt("VLAN ID, or Enter for none:"),
            Question::Address => prompt("Address, such as 192.168.1.20/24, or Enter for DHCP:"),
            Question::Gateway => prompt("Gateway, or Enter for none:"),
            Question::Nameserver => prompt("DNS server, or Enter for none:"),
            Question::Erase(offer) => describe_erasure(offer),
        };
        self.remark.iter().cloned().chain(question).collect()
    }

    /// Takes a typed line, and returns the command that it completes.
    pub(super) fn answer(&mut self, line: &str, menu: &Menu) -> Option<Command> {
        let answer = line.trim().to_ascii_lowercase();
        let outcome = match self.question.clone() {
            // Every printed line is indented, so a serial line that echoes its output types no command.
            Question::Menu if line.starts_with(' ') => Outcome::Ask(Question::Menu),
            Question::Menu => self.choose(&answer, menu),
            Question::Erase(offer) => confirm_erasure(&answer, offer),
            _ if answer == "cancel" => Outcome::Abandon("The address is unchanged."),
            Question::Nic => self.take_nic(&answer, menu),
            Question::Vlan => self.take_vlan(&answer),
            Question::Address => self.take_address(&answer),
            Question::Gateway => self.take_gateway(&answer),
            Question::Nameserver => self.take_nameserver(&answer),
        };
        self.remark = None;
        match outcome {
            Outcome::Ask(question) => self.question = question,
            Outcome::Repeat(remark) => self.remark = Some(remark),
            Outcome::Abandon(remark) => {
                *self = Self { remark: Some(remark.into()), ..Self::default() }
            }
            Outcome::Send(command) => {
                *self = Self::default();
                return Some(command);
            }
        }
        None
    }

    fn choose(&mut self, word: &str, menu: &Menu) -> Outcome {
        match (word, menu.nics.as_slice(), &menu.erase) {
            ("", ..) => Outcome::Ask(Question::Menu),
            ("address", [only], _) => self.take_nic(&only.name, menu),
            ("address", [_, _, ..], _) => Outcome::Ask(Question::Nic),
            ("erase", _, Some(offer)) => Outcome::Ask(Question::Erase(offer.clone())),
            ("reboot", ..) => Outcome::Send(Command::Reboot),
            ("stay", ..) if menu.can_stay => Outcome::Send(Command::Stay),
            _ => Outcome::Repeat("That is not one of these commands:".to_owned()),
        }
    }

    fn take_nic(&mut self, name: &str, menu: &Menu) -> Outcome {
        let Some(nic) = menu.nics.iter().find(|nic| nic.name.eq_ignore_ascii_case(name)) else {
            return repeat("the name of an interface");
        };
        self.typed.mac.clone_from(&nic.mac);
        self.typed.is_only_nic = menu.nics.len() == 1;
        Outcome::Ask(Question::Vlan)
    }

    fn take_vlan(&mut self, answer: &str) -> Outcome {
        match parse_optional(answer) {
            Ok(vlan) if vlan.is_none_or(|id| VLAN_IDS.contains(&id)) => self.typed.vlan = vlan,
            _ => return repeat("a number from 1 to 4094"),
        }
        Outcome::Ask(Question::Address)
    }

    fn take_address(&mut self, answer: &str) -> Outcome {
        match parse_optional::<Cidr>(answer) {
            Ok(None) => Outcome::Send(Command::SetAddress(self.typed.clone())),
            Ok(Some(address)) if answer.contains('/') => {
                self.typed.address = Some(address);
                Outcome::Ask(Question::Gateway)
            }
            _ => repeat("an address with a prefix length, such as /24"),
        }
    }

    fn take_gateway(&mut self, answer: &str) -> Outcome {
        let is_same_family = |gateway: IpAddr| {
            self.typed.address.is_some_and(|own| own.address.is_ipv4() == gateway.is_ipv4())
        };
        match parse_optional(answer) {
            Ok(gateway) if gateway.is_none_or(is_same_family) => self.typed.gateway = gateway,
            _ => return repeat("the router's address, without a prefix length"),
        }
        Outcome::Ask(Question::Nameserver)
    }

    fn take_nameserver(&mut self, answer: &str) -> Outcome {
        let Ok(nameserver) = parse_optional(answer) else { return repeat("one IP address") };
        Outcome::Send(Command::SetAddress(TypedAddress { nameserver, ..self.typed.clone() }))
    }
}

fn parse_optional<T: std::str::FromStr>(answer: &str) -> Result<Option<T>, T::Err> {
    (!answer.is_empty()).then(|| answer.parse()).transpose()
}

fn repeat(expected: &str) -> Outcome {
    Outcome::Repeat(format!("Type {expected}, or `cancel`."))
}

fn list_menu(menu: &Menu) -> Vec<String> {
    let entries = [
        (menu.can_stay, "stay     Stay in the installer"),
        (!menu.nics.is_empty(), "address  Set a static address or a VLAN"),
        (menu.erase.is_some(), "erase    Erase this machine and start over"),
        (true, "reboot   Restart this machine"),
        (true, "Type a command and press Enter:"),
    ];
    entries.into_iter().filter(|(is_offered, _)| *is_offered).map(|(_, text)| text.into()).collect()
}

fn describe_nic(nic: &Nic) -> String {
    let cable = if nic.has_cable { ", has a cable" } else { "" };
    format!("{}  {}{cable}", nic.name, nic.mac)
}

fn describe_erasure(offer: &EraseOffer) -> Vec<String> {
    let result = match offer.scope {
        WipeScope::All => "Podium itself is erased too, and the installer starts next.",
        WipeScope::State => "Podium stays installed, and waits for a new config.",
    };
    vec![
        format!(
            "This erases the machine's config, its keys, its copy of the cluster and all volumes on {}. It cannot be \
             undone. {result}",
            offer.description
        ),
        "Data disks are not erased and stay readable: the next owner of this machine can read them. This is not a \
         secure erase."
            .to_owned(),
        format!("To erase, type {}. Anything else cancels:", disk_name(offer)),
    ]
}

fn confirm_erasure(answer: &str, offer: EraseOffer) -> Outcome {
    if answer == disk_name(&offer) || answer == offer.disk {
        Outcome::Send(Command::Erase(offer))
    } else {
        Outcome::Abandon("Nothing was erased.")
    }
}

/// The name without `/dev/`, because the console has only the US keyboard layout.
fn disk_name(offer: &EraseOffer) -> &str {
    offer.disk.trim_start_matches("/dev/")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn menu(nics: &[&str]) -> Menu {
        let nic =
            |name: &&str| Nic { name: (*name).into(), mac: format!("mac-{name}"), has_cable: true };
        let (disk, description) = ("/dev/sda".to_owned(), "/dev/sda (8.6 GB, ssd)".to_owned());
        let erase = Some(EraseOffer { disk, description, scope: WipeScope::State });
        Menu { nics: nics.iter().map(nic).collect(), erase, can_stay: false }
    }

    fn type_lines(menu: &Menu, lines: &[&str]) -> Vec<Command> {
        let mut dialog = Dialog::default();
        lines.iter().filter_map(|line| dialog.answer(line, menu)).collect()
    }

    #[test]
    fn address_dialog_repeats_a_question_until_its_answer_is_valid() {
        let lines = [
            ["Address ", "eth7", "ETH1", "4095", "20"],
            ["10.0.0.5", "10.0.0.5/33", " 10.0.0.5/24", "fd00::1", "10.0.0.1"],
        ];
        let lines = [&lines.concat()[..], &["dns", "9.9.9.9"]].concat();
        let typed = TypedAddress {
            mac: "mac-eth1".into(),
            is_only_nic: false,
            vlan: Some(20),
            address: Some("10.0.0.5/24".parse().unwrap()),
            gateway: Some([10, 0, 0, 1].into()),
            nameserver: Some([9, 9, 9, 9].into()),
        };
        assert_eq!(type_lines(&menu(&["eth0", "eth1"]), &lines), [Command::SetAddress(typed)]);
    }

    #[test]
    fn only_nic_gets_a_vlan_with_dhcp_and_a_cancelled_answer_is_forgotten() {
        let lines = ["address", "30", "10.0.0.5/24", "cancel", "address", "20", ""];
        let typed = TypedAddress {
            mac: "mac-eth0".into(),
            is_only_nic: true,
            vlan: Some(20),
            ..Default::default()
        };
        assert_eq!(type_lines(&menu(&["eth0"]), &lines), [Command::SetAddress(typed)]);
    }

    #[test]
    fn erasing_needs_the_name_of_the_disk() {
        let menu = menu(&[]);
        for wrong in ["", "y", "yes", "erase", "sdb", "sda1"] {
            assert_eq!(type_lines(&menu, &["erase", wrong, "sda"]), [], "{wrong}");
        }
        for right in ["sda", "SDA", "/dev/sda"] {
            let erase = Command::Erase(menu.erase.clone().unwrap());
            assert_eq!(type_lines(&menu, &["erase", right]), [erase]);
        }
        let mut dialog = Dialog::default();
        dialog.answer("erase", &menu);
        let question = dialog.ask(&menu).join(" ");
        assert!(question.contains("Data disks are not erased and stay readable"), "{question}");
    }

    #[test]
    fn commands_that_are_not_offered_or_are_echoed_do_nothing() {
        let lines = ["address", "", "stay", "erase", "sda", " reboot", "r"];
        assert_eq!(type_lines(&Menu::default(), &lines), []);
        assert_eq!(type_lines(&Menu::default(), &["reboot"]), [Command::Reboot]);
    }
}
