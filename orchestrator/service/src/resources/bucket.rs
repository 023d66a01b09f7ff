//! S3 buckets on Ceph. Each comes with three secrets.

use blixard_api::apply::Action;
use blixard_api::function::SecretValue;
use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::requests::Options;

use super::{Deletion, Host, Localizer, Rules, names};
use crate::{ApiError, Node, Result};
use orchestrator_state::{CephChange, Change, Done, Footprint, Kind, State};

impl Rules for kinds::Bucket {
    const SAMPLE: [&str; 2] = ["{}", r#"{"versioning": true}"#];

    fn statuses(state: &State, key: &Name) -> Vec<Self::Status> {
        Vec::from_iter(Self::current(state, key))
    }

    fn localize(status: &mut Self::Status, names: &Localizer<'_>) {
        names.spec::<Self>(status);
    }

    fn current(state: &State, key: &Name) -> Option<Self::Spec> {
        state.ceph.buckets.get(key).cloned()
    }

    fn validate(state: &State, spec: &Self::Spec) -> Result<()> {
        spec.secrets()
            .ok_or_else(|| ApiError::invalid("a bucket name must have 3 to 52 characters"))?;
        Ok(state.check_bucket(spec)?)
    }

    fn footprint(_: &State, spec: &Self::Spec) -> Footprint {
        let mut footprint = names::footprint::<Self>(spec);
        footprint.defines.extend(
            spec.secrets()
                .into_iter()
                .flatten()
                .map(|it| (Kind::Secret, it)),
        );
        footprint
    }

    fn changes(_: &State, spec: Self::Spec, _: &Host) -> Result<Vec<Change>> {
        Ok(vec![Change::Ceph(CephChange::PutBucket {
            spec,
            secrets: std::array::from_fn(|_| SecretValue(String::new())),
        })])
    }

    async fn put(node: &Node, spec: Self::Spec, _: Action, options: &Options) -> Result<Done> {
        let mut secrets = node
            .ceph()
            .await?
            .put_bucket(&spec)
            .await
            .map_err(ApiError::conflict)?
            .map(SecretValue);
        for secret in &mut secrets {
            secret.0 = node.cluster.seal(&secret.0).await?;
        }
        node.propose(CephChange::PutBucket { spec, secrets }, options)
            .await
    }

    async fn delete(node: &Node, key: Name, _: Deletion, options: &Options) -> Result<Done> {
        if let Some(done) = node.earlier_result(options.request_id.as_deref()).await? {
            return Ok(done);
        }
        node.read(|state| state.check_bucket_unused(&key)).await??;
        node.ceph()
            .await?
            .delete_bucket(&key)
            .await
            .map_err(ApiError::conflict)?;
        node.propose(CephChange::DeleteBucket(key), options).await
    }
}
