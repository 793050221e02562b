//! Advice of `podium stack deploy` about the data in a stack's claims.

use std::fs;
use std::path::PathBuf;

use podium_qemu_tests::scenario::{Quote, Rig, Scenario};
use tempfile::TempDir;

use super::{delete, read_file, run_in_app};

pub(super) const SCENARIOS: &[Scenario] = &[
    ("a terminating claim returns", terminating_claim_returns),
    ("a claim without a volume changes its class", unbound_claim_changes_its_class),
];

/// A Compose project with the file `files/file`, and the service `app`, which has one mount.
struct Project {
    stack: &'static str,
    directory: TempDir,
}

impl Project {
    fn new(stack: &'static str, mount: &str, content: &str) -> anyhow::Result<Self> {
        let project = Self { stack, directory: tempfile::tempdir()? };
        let compose = format!(
            "services: {{app: {{image: busybox, init: true, command: sleep 1000000, volumes: ['{mount}']}}}}"
        );
        fs::write(project.path("compose.yaml"), compose)?;
        fs::create_dir(project.path("files"))?;
        fs::write(project.path("files/file"), content)?;
        Ok(project)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Deploys the stack, and returns the output, whatever the result.
    fn deploy(&self, rig: &Rig) -> anyhow::Result<String> {
        let file = self.path("compose.yaml").display().to_string();
        rig.podium_output(&["stack", "deploy", self.stack, "-c", &file, "--volume-size=256Mi"])
    }

    fn find_claim(&self, rig: &Rig) -> anyhow::Result<String> {
        rig.field(self.stack, "pvc", ".items[0].metadata.name")
    }
}

fn terminating_claim_returns(rig: &mut Rig) -> anyhow::Result<()> {
    let project = Project::new("deleted", "./files:/data", "initial")?;
    project.deploy(rig)?;
    run_in_app(rig, project.stack, "echo written >/data/file")?;
    let claim = project.find_claim(rig)?;
    rig.kubectl_in(project.stack, &["delete", "pvc", &claim, "--wait=false"])?;
    let quote = Quote("then bring it back with `podium undelete pvc/NAME -n STACK`");
    let advice = quote.find_in(&project.deploy(rig)?)?;
    delete(rig, project.stack, &["pods", "--all"])?;
    rig.follow(&advice.fill("NAME", &claim).fill("STACK", project.stack).with(&["--yes"]))?;
    let report = project.deploy(rig)?;
    assert!(!report.contains("is being deleted"), "{report}");
    assert_eq!(read_file(rig, project.stack)?, "written");
    Ok(())
}

fn unbound_claim_changes_its_class(rig: &mut Rig) -> anyhow::Result<()> {
    let project = Project::new("unbound", "data:/data", "")?;
    let services = fs::read_to_string(project.path("compose.yaml"))?;
    let write = |services: &str, class: &str| {
        fs::write(
            project.path("compose.yaml"),
            format!("{services}\nvolumes: {{data: {{x-podium: {{storage_class: {class}}}}}}}"),
        )
    };
    rig.apply("apiVersion: storage.k8s.io/v1\nkind: StorageClass\nmetadata: {name: unserved}\nprovisioner: example.org/none")?;
    write(&services.replace("init: true", "scale: 0"), "unserved")?;
    project.deploy(rig)?;
    write(&services, "local")?;
    let quote = Quote("so run `kubectl delete pvc {name} -n {namespace}` and deploy again");
    rig.follow(&quote.find_in(&project.deploy(rig)?)?)?;
    let report = project.deploy(rig)?;
    assert!(report.contains("is running"), "{report}");
    rig.kubectl.run(&["delete", "storageclass", "unserved"]).map(drop)
}
