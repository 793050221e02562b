//! The choice between `.podium` and the user's state directory.

use serde_json::json;

use crate::fixture::{CommandOutput, Fixture};

#[test]
fn state_directory_is_used_until_the_working_directory_has_its_own() {
    let world = Fixture::new();
    world.write("home/.local/state/podium/clusters/demo/machines/n1/console.log", "of the user\n");
    world.write("state/podium/clusters/demo/machines/n1/console.log", "of the variable\n");
    assert_eq!(world.run("logs").ok(), "of the user\n");
    let moved = CommandOutput::of(world.command("logs").env("XDG_STATE_HOME", world.path("state")));
    assert_eq!(moved.ok(), "of the variable\n");
    for line in ["list --dir .podium", "--dir .podium list"] {
        assert_eq!(world.json(line), json!({"clusters": []}), "{line}");
    }
    world.run("cluster new --name other --out secrets").ok();
    assert!(!world.path("work/.podium").exists());

    let created = world.run("cluster new --name shed");
    assert!(created.error.contains("/home/.local/state/podium for your other"), "{created:?}");
    assert!(world.path("work/.podium/clusters/shed/machine.yaml").exists());
    assert_eq!(world.json("list"), json!({"clusters": []}));
}
