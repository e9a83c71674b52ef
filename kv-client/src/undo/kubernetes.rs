//! Kubernetes support for undo: determines which keys belong to a namespace and when it was deleted.

mod metadata;
mod timeline;

use bytes::Bytes;

use super::{Action, Step};
pub use metadata::{Metadata, Owner};
pub use timeline::Timeline;

const PROTOBUF_MAGIC: &[u8] = b"k8s\0";

/// Whether an API server has encrypted this value.
#[must_use]
pub fn is_encrypted(value: &[u8]) -> bool {
    value.starts_with(b"k8s:enc:")
}

/// Whether this is a stored Kubernetes object, under any `--etcd-prefix`.
#[must_use]
pub fn is_object(key: &[u8], value: &[u8]) -> bool {
    value.starts_with(PROTOBUF_MAGIC)
        || is_encrypted(value)
        || (key.starts_with(b"/") && Metadata::of(value).is_some_and(|metadata| !metadata.uid.is_empty()))
}

/// Whether this is a readable Kubernetes object whose deletion has begun.
#[must_use]
pub fn is_terminating(key: &[u8], value: &[u8]) -> bool {
    key.starts_with(b"/")
        && Metadata::of(value).is_some_and(|metadata| metadata.is_terminating() && !metadata.uid.is_empty())
}

/// Whether this is a readable object that controllers replace routinely: a Pod, ReplicaSet, Job or EndpointSlice with an
/// owner, or anything that only Pods own, such as a CiliumEndpoint.
pub(super) fn is_churned(key: &[u8], value: &[u8]) -> bool {
    let owners = Metadata::of(value).map(|metadata| metadata.owner_references).unwrap_or_default();
    if owners.is_empty() {
        return false;
    }
    let mut segments = key.rsplit(|byte| *byte == b'/').skip(2);
    let is_churned_resource =
        matches!(segments.next(), Some(b"pods" | b"replicasets" | b"jobs" | b"endpointslices"));
    // A custom resource can have the same name. It is never stored as protobuf, and its key has an API group.
    let is_custom =
        !value.starts_with(PROTOBUF_MAGIC) && segments.next().is_some_and(|group| group.contains(&b'.'));
    (is_churned_resource && !is_custom) || owners.iter().all(|owner| owner.kind == "Pod")
}

/// Like [`Step::between`], but marks the unused value of a step that deletes a Kubernetes object, so that
/// [`is_object`] recognises the step.
#[must_use]
pub fn step_between(
    key: &[u8],
    old: Option<(Bytes, u64)>,
    new: Option<(Bytes, u64)>,
    mod_revision: u64,
) -> Option<Step> {
    let mut step = Step::between(key, old, new.clone(), mod_revision)?;
    if step.action == Action::Delete && new.is_some_and(|(value, _)| is_object(key, &value)) {
        step.value = Bytes::from_static(PROTOBUF_MAGIC);
    }
    Some(step)
}

/// A namespace in the key space of one Kubernetes cluster.
///
/// After the API server's `--etcd-prefix`, a key consists of a resource, a namespace (for namespaced resources) and a
/// name. Names never contain a slash and API groups always contain a dot, so keys parse unambiguously:
///
/// ```text
/// pods/shop/web              namespaces/shop
/// services/specs/shop/web    example.com/widgets/shop/web
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Namespace {
    /// The prefix of all keys, including its final slash.
    pub prefix: Vec<u8>,
    /// The name of the namespace.
    pub name: String,
}

impl Namespace {
    /// Creates a namespace. `prefix` must end with a slash.
    #[must_use]
    pub fn new(prefix: &[u8], name: &str) -> Self {
        Self { prefix: prefix.to_vec(), name: name.to_owned() }
    }

    /// The key of the Namespace object.
    #[must_use]
    pub fn key(&self) -> Vec<u8> {
        [&self.prefix[..], b"namespaces/", self.name.as_bytes()].concat()
    }

    /// The keys from which a [`Timeline`] is built: the Namespace, and its default ServiceAccount.
    #[must_use]
    pub fn timeline_keys(&self) -> [Vec<u8>; 2] {
        [self.key(), [&self.prefix[..], b"serviceaccounts/", self.name.as_bytes(), b"/default"].concat()]
    }

    /// Returns the resource part of a key, if the key is the Namespace or one of its objects.
    #[must_use]
    pub fn resource_of<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let path = key.strip_prefix(&self.prefix[..])?;
        let segments: Vec<_> = path.splitn(5, |byte| *byte == b'/').collect();
        let has_subdirectory = segments[0] == b"services" || segments[0].contains(&b'.');
        let (resource_len, namespace) = match segments[..] {
            [resource @ b"namespaces", name] => (resource.len(), name),
            [resource, namespace, _] if !has_subdirectory => (resource.len(), namespace),
            [group, resource, namespace, _] if has_subdirectory => {
                (group.len() + 1 + resource.len(), namespace)
            }
            _ => return None,
        };
        (namespace == self.name.as_bytes()).then(|| &path[..resource_len])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_selects_its_own_keys_whatever_its_name() {
        let names = ["shop", "shop-2", "specs", "endpoints", "pods", "widgets", "namespaces", "registry"];
        let namespaced =
            ["pods", "services/specs", "services/endpoints", "a.example/widgets", "a.example/pods"];
        let cluster_scoped = ["minions", "a.example/widgets", "a.example/namespaces", "a.example/shop"];
        for name in names {
            let namespace = Namespace::new(b"/registry/", name);
            let resource_of = |key: String| namespace.resource_of(key.as_bytes()).map(<[u8]>::to_vec);
            for other in names {
                let expected = |resource: &str| (other == name).then(|| resource.as_bytes().to_vec());
                assert_eq!(resource_of(format!("/registry/namespaces/{other}")), expected("namespaces"));
                for resource in namespaced {
                    assert_eq!(
                        resource_of(format!("/registry/{resource}/{other}/{name}")),
                        expected(resource)
                    );
                    assert_eq!(resource_of(format!("/registry-2/{resource}/{other}/{name}")), None);
                }
                for resource in cluster_scoped {
                    assert_eq!(resource_of(format!("/registry/{resource}/{other}")), None);
                }
            }
        }
    }
}
