//! A kind that is entered while the server runs is served like any other.

use podium_types::GroupResource;
use podium_types::kind::Kind;
use podium_types::resource::{Definition, Plain, Subresource};
use podium_types::schema::Schema;

use super::*;

const GADGETS: &str = "/apis/example.org/v1beta1/namespaces/default/gadgets";

pub(super) fn gadget() -> Definition {
    let schema = json!({"type": "object", "properties": {
        "spec": {"type": "object", "properties": {"size": {"type": "integer"}}},
        "status": {"type": "object", "properties": {"ready": {"type": "boolean"}}},
    }});
    let schema = Schema::custom("org.example.v1beta1.Gadget".to_owned(), schema);
    let kind = Kind::new("example.org", "v1beta1", "Gadget", schema);
    let resource = GroupResource::new("example.org", "gadgets");
    Definition {
        subresources: vec![Subresource::status()],
        ..Definition::of(resource, kind, Plain).short(&["gd"])
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kind_is_entered_while_the_server_runs() {
    let server = server().await;
    assert_eq!(server.get(GADGETS, &[]).await.0, 404);
    server.registry.replace(|present| present.with(gadget()));

    let (_, _, found) = server.get("/apis/example.org/v1beta1", &[]).await;
    let found = parsed(&found)["resources"][0].clone();
    assert_eq!((&found["name"], &found["shortNames"]), (&json!("gadgets"), &json!(["gd"])));
    let (_, _, documents) = server.get("/openapi/v3", &[]).await;
    let document = &parsed(&documents)["paths"]["apis/example.org/v1beta1"]["serverRelativeURL"];
    let (_, _, document) = server.get(document.as_str().expect("a path"), &[]).await;
    let schema = &parsed(&document)["components"]["schemas"]["org.example.v1beta1.Gadget"];
    assert_eq!(schema["properties"]["spec"]["properties"]["size"]["type"], "integer");

    let watch = request("GET", &format!("{GADGETS}?watch=1"), &[], "");
    let mut lines = Lines::of(server.admin(watch).await);
    let wanted = json!({"metadata": {"name": "g"}, "spec": {"size": 3}, "status": {"ready": true}});
    let made = server.create(GADGETS, &wanted).await;
    assert_eq!((&made["kind"], &made["spec"]), (&json!("Gadget"), &json!({"size": 3})));
    assert_eq!(lines.next().await.expect("an event")["object"], made);
    drop(lines);
    let strict = format!("{GADGETS}?fieldValidation=Strict");
    let wrong = r#"{"metadata": {"name": "h"}, "spec": {"sice": 3}}"#;
    let (code, _, why) = server.call("POST", &strict, &[], wrong).await;
    assert_eq!(code, 400, "{why}");
    assert!(why.contains("spec.sice"), "{why}");

    let (_, _, list) = server.get(GADGETS, &[]).await;
    let list = parsed(&list);
    assert_eq!(
        (&list["kind"], &list["items"][0]["spec"]["size"]),
        (&json!("GadgetList"), &json!(3))
    );
    let (_, _, table) = server.get(GADGETS, &[TABLE]).await;
    assert_eq!(parsed(&table)["rows"][0]["cells"][0], "g");
    server.stop().await;
}
