//! A static address or VLAN that a user has typed on the console.
//!
//! It applies at once. At the setup, it becomes the `machine.network` of a config that has none, because the machine
//! would otherwise lose its address with the installation. On an installed machine it is not stored, and only makes the
//! machine reachable, so that its owner can correct the config.

use std::net::IpAddr;

use podium_init::config::document::{self, Document, WriteError};
use podium_init::config::{self, Cidr, ConfigError, Network};
use serde::{Deserialize, Serialize};

use crate::active_config::ParsedConfig;

/// The name by which a VLAN refers to its NIC.
const NIC_ALIAS: &str = "uplink";

/// Network settings for one NIC.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TypedAddress {
    pub(crate) mac: String,
    /// The only NIC is not selected by its MAC address, so that the settings also apply to its replacement.
    pub(crate) is_only_nic: bool,
    pub(crate) vlan: Option<u16>,
    /// `None` selects DHCP.
    pub(crate) address: Option<Cidr>,
    pub(crate) gateway: Option<IpAddr>,
    pub(crate) nameserver: Option<IpAddr>,
}

/// Error adding a typed address to a config.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TypedAddressError {
    #[error("the address that was set on the console does not fit the config")]
    Invalid(#[from] ConfigError),
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl TypedAddress {
    pub(crate) fn validate(&self) -> Result<Network, ConfigError> {
        config::decode_network(self.to_section())
    }

    /// Returns the config with these settings, or `None` if it has network settings of its own.
    pub(crate) fn add_to(
        &self,
        config: &ParsedConfig,
    ) -> Result<Option<ParsedConfig>, TypedAddressError> {
        let mut document = Document::from_yaml(&config.text).map_err(ConfigError::from)?;
        let machine = document.machine.get_or_insert_default();
        if machine.network.is_some() {
            return Ok(None);
        }
        machine.network = Some(self.to_section());
        Ok(Some(ParsedConfig::read(document.to_yaml()?)?))
    }

    fn to_section(&self) -> document::Network {
        let port = Some(match self.is_only_nic {
            true => document::Port { name: Some("*".to_owned()), ..Default::default() },
            false => document::Port { mac: Some(self.mac.clone()), ..Default::default() },
        });
        let addressed = document::Link {
            dhcp: self.address.is_none().then_some(true),
            addresses: self.address.iter().map(ToString::to_string).collect(),
            gateway: self.gateway.map(|gateway| gateway.to_string()),
            ..Default::default()
        };
        let links = match self.vlan {
            None => vec![document::Link { port, ..addressed }],
            Some(id) => {
                let vlan = Some(document::Vlan { id, link: NIC_ALIAS.to_owned() });
                vec![
                    document::Link { name: Some(NIC_ALIAS.to_owned()), port, ..Default::default() },
                    document::Link { name: Some(format!("vlan{id}")), vlan, ..addressed },
                ]
            }
        };
        let nameservers = self.nameserver.iter().map(ToString::to_string).collect();
        document::Network { links, nameservers, ..Default::default() }
    }
}

#[cfg(test)]
mod tests {
    use podium_init::config::LinkKind;
    use podium_init::hardware::NetworkPort;

    use super::*;

    fn config(machine: &str) -> ParsedConfig {
        let worker = podium_formats::read_fixture("machine-config/level-5-worker.yaml");
        let mut document = Document::from_yaml(&worker).unwrap();
        document.machine = Some(config::patch::parse_yaml(machine).unwrap());
        ParsedConfig::read(document.to_yaml().unwrap()).unwrap()
    }

    fn typed(address: &str) -> TypedAddress {
        TypedAddress {
            mac: "52:54:00:12:34:56".to_owned(),
            is_only_nic: false,
            vlan: Some(20),
            address: Some(address.parse().unwrap()),
            gateway: Some([192, 168, 7, 1].into()),
            nameserver: Some([192, 168, 7, 2].into()),
        }
    }

    #[test]
    fn typed_address_becomes_the_network_of_a_config_without_one() {
        let (typed, plain) = (typed("192.168.7.20/24"), config("{hostname: shed}"));
        let mut merged = typed.add_to(&plain).unwrap().unwrap().config;
        let network = std::mem::take(&mut merged.machine.network);
        assert_eq!(network, typed.validate().unwrap());
        assert_eq!(network.links[1].kind, LinkKind::Vlan { id: 20, parent: 0 });
        assert_eq!(network.links[1].addressing.addresses, [typed.address.unwrap()]);
        assert_eq!(network.nameservers, [typed.nameserver.unwrap()]);
        assert_eq!(merged, plain.config);
    }

    #[test]
    fn settings_of_the_only_nic_apply_to_its_replacement() {
        let mac = "52:54:00:ff:ff:ff".to_owned();
        let replacement = [NetworkPort { name: "eth0".to_owned(), mac, ..Default::default() }];
        let pins = [vec![typed("192.168.7.20/24").mac]];
        for is_only_nic in [true, false] {
            let typed = TypedAddress { is_only_nic, ..typed("192.168.7.20/24") };
            let unmatched = typed.validate().unwrap().unmatched_link(&replacement, &pins);
            assert_eq!(unmatched.is_none(), is_only_nic, "{unmatched:?}");
        }
    }

    #[test]
    fn network_of_the_config_takes_precedence() {
        let own = config("{network: {dhcp: true}}");
        assert!(typed("192.168.7.20/24").add_to(&own).unwrap().is_none());
    }

    #[test]
    fn address_in_the_pod_range_is_refused() {
        let plain = config("{}");
        let inside = Cidr::new(plain.config.cluster.pod_cidr.address, 31).to_string();
        assert!(matches!(typed(&inside).add_to(&plain), Err(TypedAddressError::Invalid(_))));
    }
}
