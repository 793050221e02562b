//! Tests of peer-to-peer layer downloads.

use futures::future::BoxFuture;
use podium_images::LayerPeer;
use tokio::io::AsyncRead;

use super::*;

/// A fake peer that serves layers from its image store or, if it has none, sends endless garbage.
struct FakePeer(Option<Images>);

impl LayerPeer for FakePeer {
    fn layer<'a>(
        &'a self,
        digest: &'a Digest,
    ) -> BoxFuture<'a, Option<Box<dyn AsyncRead + Send + Unpin>>> {
        Box::pin(async move {
            let body: Box<dyn AsyncRead + Send + Unpin> = match &self.0 {
                Some(images) => {
                    Box::new(tokio::fs::File::from_std(images.open_layer_for_peer(digest)?))
                }
                None => Box::new(tokio::io::repeat(7)),
            };
            Some(body)
        })
    }
}

#[tokio::test]
async fn registry_serves_only_layers_that_peers_fail_to_deliver() {
    let (registry, image) = (TestRegistry::start().await, redis());
    registry.publish("redis", "e2e", &image);
    let (name, layer) = ("k8s.gcr.io/redis:e2e", Digest::of(&image.layers[0]));
    let asked = || registry.requests().iter().filter(|it| it.contains(layer.as_str())).count();
    let beside = async |others: &[Option<&Machine>]| {
        let other = |it: &Option<&Machine>| {
            Box::new(FakePeer(it.map(|it| it.images.clone()))) as Box<dyn LayerPeer>
        };
        let (machine, others) =
            (Machine::of(&registry), others.iter().map(other).collect::<Vec<_>>());
        machine.images.pull_among(&name.parse().unwrap(), &amd64(), &others).await.unwrap();
        assert!(names(machine.path("ingest")).is_empty());
        machine
    };
    let private = Machine::of(&registry);
    private.pull(name).await.unwrap();
    let first = beside(&[Some(&private), None]).await;
    assert_eq!(asked(), 2);
    let second = beside(&[None, Some(&first)]).await;
    beside(&[Some(&second)]).await;
    assert_eq!(asked(), 0, "since then");
    first.images.collect(|all| all.iter().map(|it| it.digest.clone()).collect()).await.unwrap();
    assert!(first.images.open_layer_for_peer(&layer).is_none());
}
