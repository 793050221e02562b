//! Ready report to Azure's wire server (the provisioning step of the Azure Linux Agent). Without it, Azure marks a VM
//! that was created from an image as failed.

use std::time::Duration;

use anyhow::Context as _;
use podium_init::hardware::dmi_attribute;
use podium_node_common::http_client;
use podium_tls::Proxy;

/// The DMI field and value that identify Azure. Other Hyper-V hosts use a different asset tag.
pub(crate) const DMI_MATCH: (&str, &str) =
    ("chassis_asset_tag", "7783-7084-3265-9085-8269-3286-77");
/// The same address in all regions.
const WIRE_SERVER: &str = "http://168.63.129.16";
const PROTOCOL_VERSION: &str = "2012-11-30";
/// A goal state has about 2 KiB.
const BYTES_MAX: usize = 64 << 10;
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);

/// Reports the VM as ready if it runs on Azure. Other machines make no request.
pub(crate) async fn run() {
    // A native machine sees the DMI data of its host.
    if !podium_init::native::is_native() && dmi_attribute(DMI_MATCH.0) == DMI_MATCH.1 {
        report_until_accepted(WIRE_SERVER, RETRY_MIN).await;
    }
}

async fn report_until_accepted(server: &str, mut delay: Duration) {
    while let Err(error) = report(server).await {
        // The first attempts precede the DHCP lease.
        if delay == RETRY_MAX {
            tracing::warn!("cannot report to Azure that the VM is ready: {error:#}");
        }
        tokio::time::sleep(delay).await;
        delay = delay.saturating_mul(2).min(RETRY_MAX);
    }
    tracing::info!("reported to Azure that the VM is ready");
}

/// Fetches the current goal state and acknowledges it.
async fn report(server: &str) -> anyhow::Result<()> {
    // The wire server identifies the VM by its source address, so `machine.proxy` must not apply.
    let client = http_client::client_with_proxy(http_client::trust(None), &Proxy::default())?;
    let send = async |request: reqwest::RequestBuilder| {
        let request =
            request.header("x-ms-version", PROTOCOL_VERSION).header("x-ms-agent-name", "Podium");
        http_client::body(request, BYTES_MAX).await?.context("the server returned 404 Not Found")
    };
    let goal_state = send(client.get(format!("{server}/machine/?comp=goalstate"))).await?;
    let health = health_report(&String::from_utf8_lossy(&goal_state))?;
    let request = client.post(format!("{server}/machine?comp=health"));
    send(request.header("content-type", "text/xml; charset=utf-8").body(health)).await.map(drop)
}

/// Builds the report for a goal state. The values are copied with their XML escapes.
fn health_report(goal_state: &str) -> anyhow::Result<String> {
    let text = |name: &str| {
        let (_, rest) = goal_state.split_once(&format!("<{name}>")).unzip();
        let value = rest.and_then(|rest| rest.split_once('<')).map(|(value, _)| value.trim());
        value.with_context(|| format!("the goal state has no {name}"))
    };
    Ok(format!(
        "<?xml version=\"1.0\" encoding=\"utf-8\"?>\
         <Health><GoalStateIncarnation>{}</GoalStateIncarnation><Container><ContainerId>{}</ContainerId>\
         <RoleInstanceList><Role><InstanceId>{}</InstanceId><Health><State>Ready</State></Health></Role></RoleInstanceList>\
         </Container></Health>",
        text("Incarnation")?,
        text("ContainerId")?,
        text("InstanceId")?,
    ))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    fn goal_state(incarnation: u32) -> String {
        format!(
            "\u{feff}<?xml version=\"1.0\"?>\r\n<GoalState>\r\n<Version>2012-11-30</Version>\r\n<Incarnation>{incarnation}</Incarnation>\
             <Container>\r\n<ContainerId>c-1</ContainerId><RoleInstanceList><RoleInstance><InstanceId>i.a&amp;b</InstanceId>\
             <State>Started</State></RoleInstance></RoleInstanceList></Container></GoalState>"
        )
    }

    /// Answers one request, and returns it.
    async fn serve(listener: &TcpListener, status: u16, body: &str) -> String {
        let (mut stream, _) = listener.accept().await.expect("a connection");
        let mut request = Vec::new();
        let end = |request: &[u8]| -> &[u8] {
            if request.starts_with(b"POST") { b"</Container></Health>" } else { b"\r\n\r\n" }
        };
        while !request.ends_with(end(&request)) {
            request.push(stream.read_u8().await.expect("a request"));
        }
        let response = format!("HTTP/1.1 {status} \r\nconnection: close\r\n\r\n{body}");
        stream.write_all(response.as_bytes()).await.expect("a response");
        String::from_utf8(request).expect("text")
    }

    #[tokio::test]
    async fn ready_report_is_repeated_with_the_current_goal_state() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let server = format!("http://{}", listener.local_addr().expect("an address"));
        let wire_server = async {
            serve(&listener, 503, "").await;
            serve(&listener, 200, "<html>").await;
            serve(&listener, 200, &goal_state(1)).await;
            serve(&listener, 410, "").await;
            [serve(&listener, 200, &goal_state(2)).await, serve(&listener, 200, "").await]
        };
        let ((), [get, post]) =
            tokio::join!(report_until_accepted(&server, Duration::ZERO), wire_server);
        assert!(get.starts_with("GET /machine/?comp=goalstate "), "{get}");
        assert!(post.starts_with("POST /machine?comp=health "), "{post}");
        assert!([&get, &post].iter().all(|it| it.contains("x-ms-version: 2012-11-30\r\n")));
        for part in ["Incarnation>2<", "<ContainerId>c-1<", "<InstanceId>i.a&amp;b<", ">Ready<"] {
            assert!(post.contains(part), "{part}: {post}");
        }
    }
}
