//! Cloud instance metadata (IMDS) client for user data. The cloud is identified from DMI data. Other machines make no
//! request, because any host could respond there.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_init::config;
use podium_init::hardware::dmi_attribute;
use podium_node_common::http_client;
use reqwest::StatusCode;

/// The address of the instance metadata service, which is the same on all supported clouds.
pub(super) const ADDRESS: &str = "http://169.254.169.254";
/// Maximum size of a response. No cloud allows more than 256 KiB of user data.
const BYTES_MAX: usize = 512 << 10;
/// Time after which a service that has never responded is taken to be absent. DMI data can name a cloud that has no
/// such service, as with a dedicated server or an OpenStack VM with only a config drive.
const ABSENT_AFTER: Duration = Duration::from_secs(120);

/// Decides when to stop asking a metadata service.
#[derive(Debug, Default)]
pub(super) struct Presence {
    /// Whether the service has shown that it exists. It is then asked until it returns a config or none.
    is_confirmed: bool,
}

impl Presence {
    /// Records the result of [`Service::user_data`], and returns whether the service is absent.
    pub(super) fn is_absent<T>(&mut self, result: &anyhow::Result<T>, elapsed: Duration) -> bool {
        let error = result.as_ref().err().and_then(|error| error.downcast_ref::<reqwest::Error>());
        // A disabled service, or another server at its address, rejects the request.
        let rejects = |status: StatusCode| {
            status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS
        };
        self.is_confirmed |= !error.is_some_and(|error| error.status().is_none_or(rejects));
        !self.is_confirmed && elapsed >= ABSENT_AFTER
    }
}

/// A cloud's metadata service.
#[derive(Clone, Copy, Debug)]
pub(super) struct Service {
    /// The DMI field and the substring that identify the cloud.
    dmi_match: (&'static str, &'static str),
    path: &'static str,
    /// The service's protection against request forgery.
    auth: AuthMethod,
    is_base64: bool,
}

#[derive(Clone, Copy, Debug)]
enum AuthMethod {
    None,
    Header(&'static str, &'static str),
    /// A session token, as in Amazon's IMDSv2.
    Token,
}

const fn plain(
    dmi_match: (&'static str, &'static str),
    path: &'static str,
    auth: AuthMethod,
) -> Service {
    Service { dmi_match, path, auth, is_base64: false }
}

const OPENSTACK: Service =
    plain(("product_name", "OpenStack"), "/openstack/latest/user_data", AuthMethod::None);
/// The chassis asset tags of OpenStack clouds with another product name. cloud-init accepts the same ones.
const OPENSTACK_ASSET_TAGS: [&str; 6] = [
    "OpenStack Nova",
    "OpenStack Compute",
    "HUAWEICLOUD",
    "OpenTelekomCloud",
    "Samsung Cloud Platform",
    "SAP CCloud VM",
];

const SERVICES: [Service; 7] = [
    plain(("sys_vendor", "Amazon EC2"), "/latest/user-data", AuthMethod::Token),
    // Older Xen-based EC2 instances: `4.11.amazon`.
    plain(("product_version", ".amazon"), "/latest/user-data", AuthMethod::Token),
    plain(
        ("product_name", "Google Compute Engine"),
        "/computeMetadata/v1/instance/attributes/user-data",
        AuthMethod::Header("Metadata-Flavor", "Google"),
    ),
    Service {
        dmi_match: crate::azure::DMI_MATCH,
        path: "/metadata/instance/compute/userData?api-version=2021-01-01&format=text",
        auth: AuthMethod::Header("Metadata", "true"),
        is_base64: true,
    },
    Service {
        dmi_match: ("chassis_asset_tag", "OracleCloud.com"),
        path: "/opc/v2/instance/metadata/user_data",
        auth: AuthMethod::Header("Authorization", "Bearer Oracle"),
        is_base64: true,
    },
    OPENSTACK,
    plain(("sys_vendor", "Hetzner"), "/hetzner/v1/userdata", AuthMethod::None),
];

/// Detects the metadata service of this machine's cloud.
pub(super) fn detect() -> Option<Service> {
    identify(dmi_attribute)
}

fn identify(read_dmi: impl Fn(&str) -> String) -> Option<Service> {
    let is_match = |service: &Service| read_dmi(service.dmi_match.0).contains(service.dmi_match.1);
    let has_openstack_tag = OPENSTACK_ASSET_TAGS.contains(&read_dmi("chassis_asset_tag").as_str());
    SERVICES.into_iter().find(is_match).or(has_openstack_tag.then_some(OPENSTACK))
}

impl Service {
    /// Fetches the user data. Returns `None` if the instance has none, or only cloud-init's.
    pub(super) async fn user_data(
        self,
        client: &reqwest::Client,
        address: &str,
    ) -> anyhow::Result<Option<String>> {
        let request = client.get(format!("{address}{}", self.path));
        let request = match self.auth {
            AuthMethod::None => request,
            AuthMethod::Header(name, value) => request.header(name, value),
            AuthMethod::Token => {
                let token_request = client.put(format!("{address}/latest/api/token"));
                let token_request =
                    token_request.header("X-aws-ec2-metadata-token-ttl-seconds", "60");
                match http_client::body(token_request, BYTES_MAX).await? {
                    Some(token) => request.header("X-aws-ec2-metadata-token", token),
                    // The service has only IMDSv1.
                    None => request,
                }
            }
        };
        let body = http_client::body(request, BYTES_MAX).await?.unwrap_or_default();
        let body = if self.is_base64 { STANDARD.decode(body.trim_ascii())? } else { body };
        Ok(Some(config::text_from_bytes(&body)?).filter(|text| !config::is_foreign_user_data(text)))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// A fake metadata service that follows the clouds' user data documentation.
    fn answer(request: &str) -> (u16, &'static str) {
        let has = |header: &str| request.to_lowercase().contains(&format!("\r\n{header}"));
        match request.split(" HTTP").next().unwrap_or_default() {
            "PUT /latest/api/token" if has("x-aws-ec2-metadata-token-ttl-seconds:") => (200, "t0"),
            "GET /latest/user-data" if has("x-aws-ec2-metadata-token: t0") => (200, "a: b"),
            token_request
                if token_request.contains("/computeMetadata/")
                    && has("metadata-flavor: google") =>
            {
                (404, "no")
            }
            token_request if token_request.contains("/userData?") && has("metadata: true") => {
                (200, "YTogYg==\n")
            }
            "GET /hetzner/v1/userdata" => (200, ""),
            "GET /openstack/latest/user_data" => (200, "#cloud-config\nusers: []"),
            busy if busy.contains("/busy/") => (503, ""),
            _ => (401, ""),
        }
    }

    #[tokio::test]
    async fn user_data_fetch_distinguishes_present_absent_and_denied() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = format!("http://{}", listener.local_addr().expect("an address"));
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 4096];
                let length = stream.read(&mut request).await.expect("a request");
                let (status, body) = answer(&String::from_utf8_lossy(&request[..length]));
                let answer = format!("HTTP/1.1 {status} \r\nconnection: close\r\n\r\n{body}");
                stream.write_all(answer.as_bytes()).await.expect("an answer");
            }
        });
        let client = http_client::client(http_client::trust(None)).expect("a client");
        let [amazon, _, google, azure, oracle, openstack, hetzner] = SERVICES;
        let given = Some(Some("a: b".to_owned()));
        for (service, expected) in [
            (amazon, &given),
            (azure, &given),
            (google, &Some(None)),
            (hetzner, &Some(None)),
            (openstack, &Some(None)),
            (oracle, &None),
        ] {
            assert_eq!(&service.user_data(&client, &address).await.ok(), expected, "{service:?}");
        }

        // Bound but not listening, so connections are refused.
        let closed = tokio::net::TcpSocket::new_v4().expect("a socket");
        closed.bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let closed = format!("http://{}", closed.local_addr().expect("an address"));
        let refused = oracle.user_data(&client, &closed).await;
        let denied = oracle.user_data(&client, &address).await;
        let busy = oracle.user_data(&client, &format!("{address}/busy")).await;
        for (first, is_absent) in
            [(&refused, true), (&denied, true), (&busy, false), (&Ok(None), false)]
        {
            let mut presence = Presence::default();
            assert!(!presence.is_absent(first, ABSENT_AFTER / 2));
            assert_eq!(presence.is_absent(&refused, ABSENT_AFTER), is_absent, "{first:?}");
        }
    }

    #[test]
    fn openstack_is_identified_by_its_product_name_or_a_known_asset_tag() {
        for (field, value, is_openstack) in [
            ("product_name", "OpenStack Nova", true),
            ("chassis_asset_tag", "OpenStack Nova", true),
            ("chassis_asset_tag", "OpenTelekomCloud", true),
            ("chassis_asset_tag", "OpenStack lab, rack 4", false),
            ("chassis_asset_tag", "", false),
        ] {
            let service = identify(|name| if name == field { value } else { "" }.to_owned());
            let path = service.map(|service| service.path);
            assert_eq!(path, is_openstack.then_some(OPENSTACK.path), "{field}: {value}");
        }
    }
}
