//! Images built by third-party tools run unmodified from docker-registry, as non-root and with a read-only root file system.
//!
//! mmdebstrap creates a Debian base with all three servers. On top of it, buildah builds the nginx image, umoci the PostgreSQL image and
//! crane the Python image.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use podium_local_cluster::debian;
use podium_qemu_tests::scenario::Rig;
use serde_json::json;

/// The base has device nodes, hard links and a merged `/usr`. PostgreSQL's JIT compiler is left out for its size.
const BASE: &str = "
set -f
for path in /usr/share/doc/* /usr/share/man/* /usr/share/locale/* /usr/share/i18n/locales/* */libLLVM* */libz3* */bitcode/*; do
    echo path-exclude=$path
done > dpkg.cfg
mmdebstrap --variant=essential --include=nginx-light,postgresql-15,python3 --dpkgopt=dpkg.cfg bookworm debian.tar
umoci init --layout oci
umoci new --image oci:base
umoci raw add-layer --image oci:base debian.tar
rm debian.tar
";

const NGINX: &str = r#"
mkdir context
cat > context/Containerfile <<'END'
FROM localhost/base
RUN sed -i -e '/^user /d' -e 's,/run/nginx.pid,/tmp/nginx.pid,' /etc/nginx/nginx.conf \
 && sed -i -e '/listen \[/d' -e 's/listen 80/listen 8080/' /etc/nginx/sites-available/default \
 && ln -sf /dev/stdout /var/log/nginx/access.log && ln -sf /dev/stderr /var/log/nginx/error.log \
 && chown www-data /var/lib/nginx
RUN true
RUN rm -r /var/www/html && mkdir /var/www/html && echo buildah > /var/www/html/index.html
RUN true
VOLUME /var/lib/nginx
USER 33
STOPSIGNAL SIGQUIT
CMD ["nginx", "-g", "daemon off;"]
END
build() { buildah --root "$PWD/storage" --runroot "$PWD/run" --storage-driver overlay "$@"; }
build tag "$(build pull -q oci:oci:base)" localhost/base
build bud --isolation chroot --pull-never --layers --timestamp 0 -t nginx context
build push nginx oci:oci:nginx
build rmi --all
"#;

const POSTGRES: &str = r#"
umoci unpack --image oci:base bundle
rm -r bundle/rootfs/var/lib/postgresql/15
chroot bundle/rootfs install -d -o postgres -g postgres /run/postgresql
cat > bundle/rootfs/entrypoint <<'END'
#!/bin/sh -e
initdb --no-sync --auth=trust
exec "$@"
END
chmod +x bundle/rootfs/entrypoint
umoci repack --image oci:postgres bundle
umoci config --image oci:postgres --config.user "$(chroot bundle/rootfs id -u postgres)" --config.entrypoint /entrypoint \
    --config.cmd postgres --config.cmd=--listen_addresses=* --config.volume /var/lib/postgresql --config.volume /var/run/postgresql \
    --config.env PGDATA=/var/lib/postgresql/data --config.env PATH=/usr/lib/postgresql/15/bin:/usr/bin
rm -r bundle
chmod -R a+rX oci
"#;

/// The layer lists no directories, and `/lib` is a symbolic link in the base.
const PYTHON: &str = r#"
for image in base nginx postgres; do
    skopeo --insecure-policy copy -q --dest-tls-verify=false oci:oci:$image docker://$REGISTRY/builders/$image:1
done
mkdir -p lib/site
echo crane > lib/site/index.html
tar -cf site.tar --mode=644 lib/site/index.html
crane --insecure mutate $REGISTRY/builders/base:1 --append site.tar --user 65534:65534 --workdir /lib/site \
    --entrypoint python3,-m,http.server,8080 -t $REGISTRY/builders/python:single
crane --insecure index append -m $REGISTRY/builders/python:single -t $REGISTRY/builders/python:inner
crane --insecure index append --flatten=false -m $REGISTRY/builders/python:inner -t $REGISTRY/builders/python:1
"#;

/// Builds an OCI layout, unless the cache has one from the same recipe. Returns the directory that contains it.
fn build(cache: &Path) -> anyhow::Result<PathBuf> {
    let directory = cache.join("builders");
    let _lock = debian::lock_directory(&directory)?;
    let (recipe, marker) = ([BASE, NGINX, POSTGRES].concat(), directory.join("recipe"));
    if !std::fs::read_to_string(&marker).is_ok_and(|built| built == recipe) {
        let script = format!("rm -rf recipe oci context storage run bundle{recipe}");
        let mut command =
            Command::new(if rustix::process::geteuid().is_root() { "env" } else { "sudo" });
        command.args(["unshare", "--mount", "sh", "-exc", &script]).current_dir(&directory);
        debian::run(command).context("build the images")?;
        std::fs::write(marker, recipe)?;
    }
    Ok(directory)
}

fn push(rig: &mut Rig, directory: &Path) -> anyhow::Result<()> {
    let registry = rig.cluster.registry().context("the cluster has no registry")?.address();
    let mut command = Command::new("sh");
    command.args(["-exc", PYTHON]).env("REGISTRY", registry.to_string()).current_dir(directory);
    debian::run(command).context("push the images").map(drop)
}

/// Runs an image with its own command and user, and checks the output of `query` in it.
fn serve(rig: &Rig, name: &str, port: u16, query: &str, expected: &str) -> anyhow::Result<()> {
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "volumes": [{"name": "tmp", "emptyDir": {}}],
        "containers": [{
            "name": name,
            "image": format!("builders/{name}:1"),
            "securityContext": {"runAsNonRoot": true, "readOnlyRootFilesystem": true, "capabilities": {"drop": ["ALL"]}},
            "volumeMounts": [{"name": "tmp", "mountPath": "/tmp"}],
            "readinessProbe": {"tcpSocket": {"port": port}, "periodSeconds": 2},
        }],
    }});
    rig.apply(&pod.to_string())?;
    let details = || {
        let output = |arguments: &[&str]| rig.kubectl.run(arguments).unwrap_or_default();
        output(&["describe", "pod", name]) + &output(&["logs", name])
    };
    rig.wait_for_pods("default", &[name]).with_context(details)?;
    let script = format!("test $(id -u) != 0; grep -q ' / overlay ro' /proc/mounts; {query}");
    let output = rig.strict_shell("default", name, &script).with_context(details)?;
    ensure!(output == expected, "{name} returned {output:?}, expected {expected:?}");
    Ok(())
}

mod long {
    use podium_qemu_tests::scenario::{Rig, blank};

    use super::{build, push, serve};

    const GET: &str = r#"bash -c 'exec 3<>/dev/tcp/127.0.0.1/8080; printf "GET / HTTP/1.0\r\n\r\n" >&3; tail -1 <&3'"#;
    const SQL: &str = "while pg_isready -q; test $? = 1; do :; done; \
        psql -qAt -c 'create table t as select 6 * 7' -c 'table t'";

    #[test]
    fn third_party_images_run_as_non_root_with_a_read_only_root() -> anyhow::Result<()> {
        let options = blank("vm-builders")?;
        let directory = build(&options.layout.cache())?;
        let mut rig = Rig::boot(&options)?;
        push(&mut rig, &directory)?;
        rig.run(&[
            ("nginx by buildah", |rig| serve(rig, "nginx", 8080, GET, "buildah")),
            ("Python by crane", |rig| serve(rig, "python", 8080, GET, "crane")),
            ("PostgreSQL by umoci", |rig| serve(rig, "postgres", 5432, SQL, "42")),
        ])
    }
}
