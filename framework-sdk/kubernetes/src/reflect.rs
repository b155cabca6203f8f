//! Keeps a local copy of all objects of a kind.

use std::fmt::Debug;

use futures_util::StreamExt as _;
use kube::runtime::reflector::{Store, store};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, Client, Resource, ResourceExt as _};
use serde::de::DeserializeOwned;

/// Returns the store and the future that fills it. `trim` sees each object before it is stored, and
/// `changed` after.
pub(crate) fn follow<K>(
    client: &Client,
    config: watcher::Config,
    trim: impl Fn(&mut K) + Send,
    changed: impl Fn(&K),
) -> (Store<K>, impl Future<Output = ()>)
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    let (all, writer) = store();
    let events = watcher(Api::<K>::all(client.clone()), config).default_backoff();
    let events = events.modify(move |object| {
        trim(object);
        object.managed_fields_mut().clear();
    });
    let (mut events, listed) = (Box::pin(events.reflect(writer)), all.clone());
    let work = async move {
        while let Some(event) = events.next().await {
            match event {
                Ok(watcher::Event::Apply(one) | watcher::Event::Delete(one)) => changed(&one),
                Ok(watcher::Event::InitDone) => listed.state().iter().for_each(|it| changed(it)),
                Ok(watcher::Event::Init | watcher::Event::InitApply(_)) => {}
                Err(error) => tracing::warn!(%error, "cannot watch {}; retrying", K::plural(&())),
            }
        }
    };
    (all, work)
}
