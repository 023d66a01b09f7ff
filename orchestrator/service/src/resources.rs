//! The rules of each kind of resource, and the operations that are written once over them.
//!
//! A request names resources within a namespace. [`names`] turns those names into keys before any rule sees them, and
//! turns the keys of a response back into names.

mod backup;
mod bucket;
mod deployment;
mod function;
mod gitops;
mod image;
pub(super) mod ingress;
mod namespace;
mod network;
mod secret;
mod service;
mod token;
mod vm;
mod volume;

pub(super) mod diff;
pub mod names;
mod read;
mod write;

use blixard_api::access::AccessRole;
use blixard_api::apply::{Action, Declaration};
use blixard_api::kinds;
use blixard_api::model::{Name, NodeId};
use blixard_api::requests::Options;
use blixard_api::resource::ResourceKind;
use blixard_api::storage::Backing;
use futures_util::future::BoxFuture;
use serde_json::Value;

use super::apply::{Planner, Step};
use super::{ApiError, Caller, ListOptions, Node, Page, Result, admission};
use diff::Diff;
use names::{Link, Localizer, Visit};
use orchestrator_state::{Change, Done, Footprint, Kind, State};
pub use write::IfExists;
pub(super) use write::{authorize, parse, resolve};

/// What one kind adds to the shared operations. The functions that take a [`State`] are pure.
pub trait Rules: Stored + Sized {
    const READER: AccessRole = AccessRole::Viewer;
    const WRITER: AccessRole = AccessRole::Operator;
    /// A spec alone creates it, through POST or PUT on its collection.
    const IS_CREATED_FROM_SPEC: bool = true;
    /// For the suite that every kind passes: a spec without a name, and the fields of an update. `NS` is the namespace.
    const SAMPLE: [&str; 2];

    /// Empty if the resource does not exist. An image has a status for each version.
    fn statuses(state: &State, key: &Name) -> Vec<Self::Status>;

    fn localize(status: &mut Self::Status, names: &Localizer<'_>);

    /// The spec of the resource as it is.
    fn current(state: &State, key: &Name) -> Option<Self::Spec>;

    /// The changes that record the spec. A dry run applies them to a copy of the state.
    fn changes(state: &State, spec: Self::Spec, host: &Host) -> Result<Vec<Change>>;

    fn delete(
        node: &Node,
        key: Name,
        how: Deletion,
        options: &Options,
    ) -> impl Future<Output = Result<Done>> + Send;

    /// Visits each name in the spec, other than its own.
    fn references(_spec: &mut Self::Spec, _visit: Visit<'_>) {}

    /// The field of a spec that names its own namespace.
    fn namespace_field(_spec: &mut Self::Spec) -> Option<&mut Option<Name>> {
        None
    }

    /// Fills in defaults. `written` is the declaration of an apply, which shows the fields that were omitted.
    fn complete(_state: &State, _spec: &mut Self::Spec, _written: Option<&Value>) {}

    /// For a declaration with `follows_image`, after [`Self::complete`]. `declared` is the spec before that.
    fn follow_image(_state: &State, _spec: &mut Self::Spec, _declared: &Self::Spec) {}

    fn validate(_state: &State, _spec: &Self::Spec) -> Result<()> {
        Ok(())
    }

    /// Refuses what a token of one namespace must not take from the nodes or from other teams.
    fn confine(_state: &State, _spec: &Self::Spec) -> Result<()> {
        Ok(())
    }

    fn footprint(_state: &State, spec: &Self::Spec) -> Footprint {
        names::footprint::<Self>(spec)
    }

    /// Where the volumes that the spec defines would be stored.
    fn backing(_state: &State, _spec: &Self::Spec) -> Backing {
        Backing::default()
    }

    /// `all` has every declaration of the apply.
    fn diff(state: &State, spec: &Self::Spec, _own: &Declaration, _all: &[Declaration]) -> Diff {
        Diff::of::<Self>(state, spec)
    }

    fn is_visible(state: &State, caller: &Caller, key: &Name) -> bool {
        caller.sees(state, Self::KIND, key)
    }

    /// Another resource of this kind that has the spec's port or route, and the command that frees it.
    fn displaced(_state: &State, _spec: &Self::Spec) -> Option<(Name, Change)> {
        None
    }

    /// Whether an earlier request has started to delete it.
    fn is_deleting(_state: &State, _key: &Name) -> bool {
        false
    }

    fn simulate(state: &mut State, spec: Self::Spec, host: &Host) -> Result<()> {
        admission::simulate(state, Self::changes(state, spec, host)?)
    }

    /// Runs the checks that need this node, and encrypts the spec's secrets.
    fn prepare(
        _node: &Node,
        _spec: &mut Self::Spec,
        _host: &mut Host,
    ) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// A kind with effects outside the state replaces this.
    fn put(
        node: &Node,
        spec: Self::Spec,
        _action: Action,
        options: &Options,
    ) -> impl Future<Output = Result<Done>> + Send {
        node.record::<Self>(spec, options)
    }

    /// Adds what is not in the state, or is cheaper to find for a whole page.
    fn observe(
        _node: &Node,
        _page: &mut [(Name, Self::Status)],
    ) -> impl Future<Output = ()> + Send {
        async {}
    }
}

pub trait Stored: ResourceKind {
    const KIND: Kind;
}

/// What pure rules need from the node that handles the request.
#[derive(Debug)]
pub struct Host {
    node: NodeId,
    random: u64,
    survey: network::Survey,
}

/// The query of a delete.
#[derive(Clone, Copy, Debug, Default, serde::Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct Deletion {
    /// For a VM or volume: skip the trash. Backups stay.
    pub purge: bool,
    /// For a VM or deployment: keep the disks as volumes.
    pub keep_disks: bool,
}

type Work<'a, T> = BoxFuture<'a, Result<T>>;

/// The shared operations, for a kind that is known only at run time.
pub struct Operations {
    pub list: for<'a> fn(&'a Node, &'a Caller, &'a ListOptions) -> Work<'a, Page>,
    pub get: for<'a> fn(&'a Node, &'a Caller, Name) -> Work<'a, Page>,
    pub put: for<'a> fn(&'a Node, &'a Caller, Value, IfExists, &'a Options) -> Work<'a, Done>,
    pub delete: for<'a> fn(&'a Node, Name, Deletion, &'a Options) -> Work<'a, Done>,
    pub is_deleting: fn(&State, &Name) -> bool,
    pub plan:
        for<'a, 'b> fn(&'b mut Planner<'a>, &'a Declaration, &'b mut Step<'a>) -> Work<'b, ()>,
}

impl Operations {
    fn new<K: Rules>() -> Self {
        Self {
            list: |node, caller, list| Box::pin(node.list::<K>(caller, list)),
            get: |node, caller, key| Box::pin(node.get::<K>(caller, key)),
            put: |node, caller, spec, if_exists, options| {
                Box::pin(node.put::<K>(caller, spec, if_exists, options))
            },
            delete: |node, key, how, options| Box::pin(K::delete(node, key, how, options)),
            is_deleting: K::is_deleting,
            plan: |planner, declaration, step| Box::pin(planner.plan::<K>(declaration, step)),
        }
    }
}

macro_rules! register {
    ($($kind:ident)*) => {
        $(impl Stored for kinds::$kind {
            const KIND: Kind = Kind::$kind;
        })*

        impl Operations {
            pub fn of(kind: Kind) -> Self {
                // `Kind` comes from the same list, so it has the same order.
                [$(Self::new::<kinds::$kind> as fn() -> Self),*][kind as usize]()
            }
        }
    };
}
blixard_api::with_kinds!(register);

impl Host {
    pub(super) fn of(node: &Node) -> Result<Self> {
        let random =
            u64::from_str_radix(&super::random_token()?[..16], 16).map_err(ApiError::internal)?;
        Ok(Self {
            node: node.cluster.me,
            random,
            survey: network::Survey::default(),
        })
    }

    fn random_id(&self) -> Name {
        format!("{:016x}", self.random)
            .parse()
            .expect("hexadecimal digits are a valid name")
    }
}

/// The nodes' own services use the lower ports, and their outgoing connections the higher ones.
fn confine_port(port: std::num::NonZeroU16) -> Result<()> {
    let refused = || {
        ApiError::forbidden(format!(
            "a team may use the node ports 1024 to 32767; choose one of those, or ask an admin for port {port}"
        ))
    };
    (1024..32_768)
        .contains(&port.get())
        .then_some(())
        .ok_or_else(refused)
}
