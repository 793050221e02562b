//! Tests of protobuf responses. The differential test checks the encoding of fields against kube-apiserver.

use http_body_util::BodyExt as _;
use podium_types::Kind;
use podium_types::protobuf::{Fields, WireValue};
use podium_types::schema::{protobuf_envelope, read_protobuf, write_protobuf};

use super::*;

const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";
pub(crate) const CLIENT_GO: (&str, &str) =
    ("accept", "application/vnd.kubernetes.protobuf,application/json");

async fn get(server: &TestServer, path: &str, media_type: &str) -> Bytes {
    let response = server.admin(request("GET", path, &[CLIENT_GO], "")).await;
    assert_eq!(response.headers()["content-type"], media_type, "{path}");
    response.collect().await.expect("a body").to_bytes()
}

/// Returns the contents of each occurrence of a field.
fn field(message: &[u8], number: u32) -> Vec<&[u8]> {
    let fields = Fields::new(message).filter_map(|field| match field.expect("a valid message") {
        (found, WireValue::Bytes(bytes)) if found == number => Some(bytes),
        _ => None,
    });
    fields.collect()
}

fn config_map(body: &[u8]) -> Value {
    read_protobuf(&Kind::built_in("", "v1", "ConfigMap"), body).expect("a ConfigMap")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paginated_list_has_the_same_objects_as_gets() {
    let server = server().await;
    let mut expected = Vec::new();
    for name in ["a", "b", "c"] {
        let data = json!({"text": name.repeat(40_000)});
        server.create(CONFIG_MAPS, &json!({"metadata": {"name": name}, "data": data})).await;
        let object = config_map(&get(&server, &format!("{CONFIG_MAPS}/{name}"), MEDIA_TYPE).await);
        assert_eq!(object["data"], data);
        expected.push(object);
    }
    let (mut token, mut listed) = (String::new(), Vec::new());
    for _ in 0..2 {
        let body =
            get(&server, &format!("{CONFIG_MAPS}?limit=2&continue={token}"), MEDIA_TYPE).await;
        assert_eq!(config_map(&body)["kind"], "ConfigMapList");
        let list = field(&body[4..], 2)[0];
        token = String::from_utf8(field(field(list, 1)[0], 3).concat()).expect("text");
        for item in field(list, 2) {
            listed.push(config_map(
                &[&protobuf_envelope("v1", "ConfigMap", item.len()), item].concat(),
            ));
        }
    }
    assert!(token.is_empty() && listed == expected);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_frames_report_each_revision_of_a_cached_object() {
    let server = server().await;
    let start = server.create(CONFIG_MAPS, &json!({"metadata": {"name": "start"}})).await;
    let start: u64 =
        object::resource_version(&start).and_then(|it| it.parse().ok()).expect("a revision");
    server.create(CONFIG_MAPS, &json!({"metadata": {"name": "a"}})).await;
    server.call("DELETE", &format!("{CONFIG_MAPS}/a"), &[], "").await;
    let path = format!("{CONFIG_MAPS}?watch=1&resourceVersion={start}");
    let mut watch = server.admin(request("GET", &path, &[CLIENT_GO], "")).await;
    assert_eq!(watch.headers()["content-type"], format!("{MEDIA_TYPE};stream=watch"));
    let mut bytes = Vec::new();
    for (event_type, revision) in [("ADDED", start + 1), ("DELETED", start + 2)] {
        let end =
            |bytes: &[u8]| bytes.first_chunk().map_or(4, |it| 4 + u32::from_be_bytes(*it) as usize);
        while bytes.len() < end(&bytes) {
            bytes.extend(
                watch.frame().await.expect("open").expect("a frame").into_data().expect("data"),
            );
        }
        let event: Vec<u8> = bytes.drain(..end(&bytes)).skip(4).collect();
        assert_eq!(field(&event, 1), [event_type.as_bytes()]);
        let object = config_map(field(field(&event, 2)[0], 1)[0]);
        assert_eq!(object["metadata"]["resourceVersion"], revision.to_string());
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_discovery_and_kinds_without_protobuf_use_json() {
    let server = server().await;
    for (path, kind) in [
        ("/api/v1/nodes/none", "Status"),
        ("/api/v1", "APIResourceList"),
        ("/apis/podium.dev/v1/machines", "MachineList"),
    ] {
        let body = get(&server, path, "application/json").await;
        assert_eq!(parsed(&String::from_utf8_lossy(&body))["kind"], kind);
    }
    server.stop().await;
}

/// An informer lists again only if it can read the 410 that ends its watch.
#[test]
fn status_of_an_expired_watch_has_a_protobuf_encoding() {
    let (kind, status) = (Kind::meta("Status"), Status::too_old(1, 2).to_json());
    let message = write_protobuf(&kind, status.to_string().as_bytes()).expect("a message");
    let body = [protobuf_envelope("v1", "Status", message.len()), message].concat();
    assert_eq!(read_protobuf(&kind, &body), Ok(status));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metadata_is_served_without_the_other_fields() {
    let server = server().await;
    server.create(CONFIG_MAPS, &json!({"metadata": {"name": "a"}, "data": {"k": "v"}})).await;
    let read = async |path: &str, kind: &str| {
        let accept = format!("{MEDIA_TYPE};as={kind};g=meta.k8s.io;v=v1");
        let response = server.admin(request("GET", path, &[("accept", &accept)], "")).await;
        let body = response.collect().await.expect("a body").to_bytes();
        let type_meta = field(&body[4..], 1)[0];
        assert_eq!(
            [field(type_meta, 1)[0], field(type_meta, 2)[0]],
            [b"meta.k8s.io/v1", kind.as_bytes()]
        );
        field(&body[4..], 2)[0].to_vec()
    };
    let object = read(&format!("{CONFIG_MAPS}/a"), "PartialObjectMetadata").await;
    assert_eq!(field(field(&object, 1)[0], 1), [b"a"]);
    assert_eq!(Fields::new(&object).count(), 1);
    let list = read(CONFIG_MAPS, "PartialObjectMetadataList").await;
    assert_eq!(field(&list, 2), [&object]);
    server.stop().await;
}
