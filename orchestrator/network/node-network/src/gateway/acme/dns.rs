//! Publishes the TXT records of DNS-01 challenges, by dynamic update (RFC 2136) or through Cloudflare's API.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hickory_proto::op::{Message, Query, ResponseCode, update_message};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::rdata::tsig::TsigAlgorithm;
use hickory_proto::rr::{Name, RData, Record, RecordSet, RecordType, TSigner};
use podium_node_common::http_client;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::secret_data;

const CLOUDFLARE: &str = "https://api.cloudflare.com/client/v4";
const TTL_SECONDS: u32 = 60;
/// The clock difference that a TSIG signature tolerates (RFC 8945, 10).
const FUDGE_SECONDS: u16 = 300;
const TIMEOUT: Duration = Duration::from_secs(30);
const ALIASES_MAX: usize = 8;
const RESPONSE_BYTES_MAX: usize = 1 << 20;

pub(super) struct ChallengeRecord {
    /// The entry of `dnsZones`. It is used if the name server does not name the zone.
    pub(super) zone: String,
    pub(super) name: String,
    pub(super) value: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Add,
    Remove,
}

pub(super) enum Provider {
    DynamicUpdate { server: String, signer: TSigner },
    Cloudflare(Cloudflare),
}

pub(super) struct Cloudflare {
    client: reqwest::Client,
    url: String,
    token: String,
}

impl Provider {
    /// Reads the DNS provider from its Secret: a Cloudflare token, or a nameserver and TSIG key for RFC 2136 updates.
    pub(super) fn from_secret(secret: &Value, client: reqwest::Client) -> anyhow::Result<Self> {
        let [token, server, key_name, key, algorithm] =
            ["cloudflareToken", "nameserver", "tsigKeyName", "tsigSecret", "tsigAlgorithm"]
                .map(|key| String::from_utf8_lossy(&secret_data(secret, key)).trim().to_owned());
        ensure!(
            token.is_empty() != server.is_empty(),
            "it needs either cloudflareToken or nameserver"
        );
        if server.is_empty() {
            return Ok(Self::Cloudflare(Cloudflare { client, url: CLOUDFLARE.to_owned(), token }));
        }
        ensure!(!key_name.is_empty() && !key.is_empty(), "it needs tsigKeyName and tsigSecret");
        let algorithm = match algorithm.to_ascii_lowercase().replace(['-', '.'], "").as_str() {
            "" | "hmacsha256" => TsigAlgorithm::HmacSha256,
            "hmacsha384" => TsigAlgorithm::HmacSha384,
            "hmacsha512" => TsigAlgorithm::HmacSha512,
            _ => bail!("tsigAlgorithm must be hmac-sha256, hmac-sha384 or hmac-sha512"),
        };
        let key = STANDARD.decode(key).ok().context("tsigSecret is not base64")?;
        let signer = TSigner::new(
            key,
            algorithm,
            Name::from_ascii(key_name).context("tsigKeyName")?,
            FUDGE_SECONDS,
        )?;
        let server = match server.parse::<IpAddr>() {
            Ok(address) => SocketAddr::new(address, 53).to_string(),
            Err(_) if server.contains(':') => server,
            Err(_) => format!("{server}:53"),
        };
        Ok(Self::DynamicUpdate { server, signer })
    }

    /// Adds or removes the TXT record of a challenge. Leaves other values of the name alone. Repeating a change has no
    /// effect.
    pub(super) async fn apply(
        &self,
        change: Change,
        record: &ChallengeRecord,
        now_seconds: u64,
    ) -> anyhow::Result<()> {
        let update = async {
            match self {
                Self::DynamicUpdate { server, signer } => {
                    send_update(server, signer, change, record, now_seconds).await
                }
                Self::Cloudflare(api) => api.apply(change, record).await,
            }
        };
        let result = tokio::time::timeout(TIMEOUT, update)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()));
        result.with_context(|| format!("cannot update the TXT record {}", record.name))
    }
}

/// Adds or removes the TXT record with a TSIG-signed dynamic update (RFC 2136), and verifies the response.
async fn send_update(
    server: &str,
    signer: &TSigner,
    change: Change,
    record: &ChallengeRecord,
    now_seconds: u64,
) -> anyhow::Result<()> {
    let (name, zone) = locate(server, signer, record, now_seconds).await?;
    ensure!(zone.zone_of(&name), "it is a CNAME for {name}, whose zone {server} does not serve");
    let records = RecordSet::from(Record::from_rdata(
        name,
        TTL_SECONDS,
        RData::TXT(TXT::new(vec![record.value.clone()])),
    ));
    let mut message = match change {
        Change::Add => update_message::append(records, zone, false, false),
        Change::Remove => update_message::delete_by_rdata(records, zone, false),
    };
    let mut verifier =
        message.finalize(signer, now_seconds)?.context("the update was not signed")?;
    let response = exchange(server, &message).await?;
    let code = Message::from_vec(&response)?.response_code;
    ensure!(
        code == ResponseCode::NoError,
        "{server} responded \"{code}\"; check the zone, the TSIG key and the update policy"
    );
    verifier.verify(&response)?;
    Ok(())
}

/// Follows CNAMEs, because a server ignores the update of one (RFC 2136, 3.4.2.2). Returns the final name and its zone.
async fn locate(
    server: &str,
    signer: &TSigner,
    record: &ChallengeRecord,
    now_seconds: u64,
) -> anyhow::Result<(Name, Name)> {
    let mut name = Name::from_ascii(format!("{}.", record.name))?;
    let configured = Name::from_ascii(format!("{}.", record.zone))?;
    for _ in 0..ALIASES_MAX {
        let response = look_up(server, signer, &name, now_seconds).await?;
        let Some(target) = response.alias else {
            return Ok((name, response.zone.unwrap_or(configured)));
        };
        // A record of its own takes precedence over a wildcard's CNAME.
        let wildcard = look_up(server, signer, &name.clone().into_wildcard(), now_seconds).await?;
        if wildcard.alias.as_ref() == Some(&target) {
            let zone = look_up(server, signer, &name.base_name(), now_seconds).await?.zone;
            let zone = zone.filter(|zone| zone.zone_of(&name)).unwrap_or(configured);
            return Ok((name, zone));
        }
        name = target;
    }
    bail!("it leads through {ALIASES_MAX} or more CNAMEs")
}

/// The response to an SOA query.
struct SoaResponse {
    /// The target of the name's CNAME.
    alias: Option<Name>,
    zone: Option<Name>,
}

/// Sends a signed SOA query for `name`. Returns its CNAME target and its zone, as far as the response has them.
async fn look_up(
    server: &str,
    signer: &TSigner,
    name: &Name,
    now_seconds: u64,
) -> anyhow::Result<SoaResponse> {
    let mut query = Message::query();
    query.add_query(Query::query(name.clone(), RecordType::SOA));
    // The key may select the server's view.
    query.finalize(signer, now_seconds)?;
    let response = Message::from_vec(&exchange(server, &query).await?)?;
    let alias = response.answers.iter().find_map(|answer| match &answer.data {
        RData::CNAME(target) if answer.name == *name => Some(target.0.clone()),
        _ => None,
    });
    let soa = response
        .answers
        .iter()
        .chain(&response.authorities)
        .find(|record| record.record_type() == RecordType::SOA);
    Ok(SoaResponse { alias, zone: soa.map(|record| record.name.clone()) })
}

async fn exchange(server: &str, message: &Message) -> anyhow::Result<Vec<u8>> {
    let request = message.to_vec()?;
    let mut stream =
        TcpStream::connect(server).await.with_context(|| format!("cannot connect to {server}"))?;
    stream.write_u16(request.len().try_into()?).await?;
    stream.write_all(&request).await?;
    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    Ok(response)
}

impl Cloudflare {
    /// Follows CNAMEs. Returns the final name, and the path of its zone's records.
    async fn locate(&self, mut name: String) -> anyhow::Result<(String, String)> {
        for _ in 0..ALIASES_MAX {
            let path = format!("/zones/{}/dns_records", self.find_zone(&name).await?);
            let aliases =
                self.call(Method::GET, &format!("{path}?type=CNAME&name={name}"), None).await?;
            let Some(target) = aliases[0]["content"].as_str() else { return Ok((name, path)) };
            target.trim_end_matches('.').clone_into(&mut name);
        }
        bail!("it leads through {ALIASES_MAX} or more CNAMEs")
    }

    async fn find_zone(&self, name: &str) -> anyhow::Result<String> {
        let suffixes = std::iter::successors(Some(name), |name| Some(name.split_once('.')?.1));
        let candidates: Vec<&str> =
            suffixes.filter(|zone| zone.contains('.') && !zone.starts_with('_')).collect();
        for zone in candidates {
            let zones = self.call(Method::GET, &format!("/zones?name={zone}"), None).await?;
            if let Some(id) = zones[0]["id"].as_str() {
                return Ok(id.to_owned());
            }
        }
        bail!("the Cloudflare token can read no zone that contains {name}")
    }

    /// Adds or removes the TXT record through Cloudflare's API, unless that has been done already.
    async fn apply(
        &self,
        change: Change,
        ChallengeRecord { name, value, .. }: &ChallengeRecord,
    ) -> anyhow::Result<()> {
        let (name, path) = self.locate(name.clone()).await?;
        let records = self.call(Method::GET, &format!("{path}?type=TXT&name={name}"), None).await?;
        let is_same = |record: &&Value| {
            record["content"].as_str().is_some_and(|content| content.trim_matches('"') == value)
        };
        let id = records
            .as_array()
            .context("Cloudflare sent no list of records")?
            .iter()
            .find(is_same)
            .and_then(|record| record["id"].as_str());
        let record = json!({"type": "TXT", "name": name, "content": format!("\"{value}\""), "ttl": TTL_SECONDS});
        match (change, id) {
            (Change::Add, None) => self.call(Method::POST, &path, Some(record)).await.map(drop),
            (Change::Remove, Some(id)) => {
                self.call(Method::DELETE, &format!("{path}/{id}"), None).await.map(drop)
            }
            (Change::Add, Some(_)) | (Change::Remove, None) => Ok(()),
        }
    }

    async fn call(&self, method: Method, path: &str, body: Option<Value>) -> anyhow::Result<Value> {
        let mut request =
            self.client.request(method, format!("{}{path}", self.url)).bearer_auth(&self.token);
        if let Some(body) = body {
            request = request.header("content-type", "application/json").body(body.to_string());
        }
        let response = request.send().await.context("Cloudflare's API failed")?;
        let status = response.status();
        let body = http_client::read_body(response, RESPONSE_BYTES_MAX).await?;
        let mut response: Value = serde_json::from_slice(&body)
            .with_context(|| format!("Cloudflare responded with {status}"))?;
        ensure!(response["success"] == true, "Cloudflare responded: {}", response["errors"]);
        Ok(response["result"].take())
    }
}

#[cfg(test)]
mod tests {
    use podium_tls::{Proxy, TrustStore};

    use super::*;

    #[tokio::test]
    async fn only_the_own_record_is_changed_at_a_mock_of_cloudflare() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client =
            http_client::client_with_proxy(TrustStore::default(), &Proxy::default()).unwrap();
        let api = Cloudflare {
            client,
            url: format!("http://{}", listener.local_addr().unwrap()),
            token: "t0ken".to_owned(),
        };
        let get = |start, result| (start, "\r\n\r\n", result);
        let lookup = |records| {
            vec![
                get("GET /zones?name=home.a.test ", json!([])),
                get("GET /zones?name=a.test ", json!([{"id": "a"}])),
                get(
                    "GET /zones/a/dns_records?type=CNAME&name=_acme-challenge.home.a.test ",
                    json!([{"content": "_a.z.test"}]),
                ),
                get("GET /zones?name=z.test ", json!([{"id": "z"}])),
                get("GET /zones/z/dns_records?type=CNAME&name=_a.z.test ", json!([])),
                get("GET /zones/z/dns_records?type=TXT&name=_a.z.test ", records),
            ]
        };
        let other = json!({"id": "1", "content": "other"});
        let exchanges = [
            lookup(json!([other])),
            vec![("POST /zones/z/dns_records ", "}", json!({}))],
            lookup(json!([other, {"id": "2", "content": "\"proof\""}])),
            vec![get("DELETE /zones/z/dns_records/2 ", json!({})), get("GET /zones", Value::Null)],
        ];
        let server = async {
            for (start, end, result) in exchanges.concat() {
                let (mut stream, mut request) = (listener.accept().await.unwrap().0, String::new());
                while !request.ends_with(end) {
                    request.push(stream.read_u8().await.unwrap().into());
                }
                assert!(
                    request.starts_with(start) && request.contains("Bearer t0ken"),
                    "{request}"
                );
                assert_eq!(request.contains("proof"), start.starts_with("POST"));
                let (status, body) = match result {
                    Value::Null => (403, json!({"errors": [{"message": "Invalid access token"}]})),
                    _ => (200, json!({"success": true, "result": result})),
                };
                let response = format!("HTTP/1.0 {status} \r\n\r\n{body}");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        };
        let record = ChallengeRecord {
            zone: "home.a.test".into(),
            name: "_acme-challenge.home.a.test".into(),
            value: "proof".into(),
        };
        tokio::join!(server, async {
            api.apply(Change::Add, &record).await.unwrap();
            api.apply(Change::Remove, &record).await.unwrap();
            assert!(
                api.apply(Change::Add, &record)
                    .await
                    .unwrap_err()
                    .to_string()
                    .contains("Invalid access token")
            );
        });
    }
}
