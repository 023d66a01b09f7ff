//! The public paths of version 0.1.0 in the crates whose modules have moved since. This file must keep compiling.
#![expect(unused_imports, reason = "the imports are the check")]

use blockcache::{
    CACHE_BYTES_MAX as _, Cache as _, CacheConfig as _, CacheError as _, CacheStats as _,
    CacheVolume as _, Cut as _, CutContent as _, CutExtent as _, CutPart as _, Epoch as _,
    FORKS_MAX as _, FillKey as _, FillRead as _, ForkBase as _, Id as _, Intent as _, Known as _,
    LocalVolume as _, Looked as _, Missing as _, NewFork as _, NewIntent as _, Opened as _,
    PAGE_BYTES as _, PageNo as _, PageRange as _, Patch as _, PendingFork as _, SECTOR_BYTES as _,
    Seq as _, VolumeCounts as _, WRITE_BYTES_MAX as _,
};
use glidefs::api::{
    API_CONNECTIONS_MAX as _, Api as _, ApiError as _, BODY_BYTES_MAX as _, BindError as _,
    ErrorBody as _, ErrorDocument as _, HealthDocument as _, MetricsDocument as _,
    UpgradeDocument as _, Upgrades as _, bind as _, serve as _,
};
use glidefs::cli::{Hangups as _, run as _};
use glidefs::config::{
    ApiSettings as _, CacheSettings as _, Config as _, ConfigError as _, EMBEDDED_DIR as _,
    Environment as _, FILE_NAME as _, KeyFiles as _, LogFormat as _, LogSettings as _,
    NbdSettings as _, Problem as _, ReadSecret as _, Secret as _, SecretFile as _,
    StorageSettings as _, StoreAccess as _, StoreKind as _, StoreUrl as _, TEMPLATE as _,
    bytes_from_gib as _,
};
use glidefs::control::{
    AcceptLossDocument as _, Begin as _, CONTROL_QUEUE_MAX as _, CacheDocument as _,
    CollectedDocument as _, Control as _, ControlError as _, ControlErrorKind as _,
    DamageDocument as _, DataKeyDocument as _, DeleteQuery as _, EndGroupQuery as _,
    ExportDocument as _, ExportMeters as _, ForkDocument as _, ForkGroupDocument as _,
    ForkWait as _, ForkedDocument as _, FormGroupDocument as _, GcDocument as _,
    GroupDocument as _, GroupNameDocument as _, GroupRequest as _, GroupSnapshotDocument as _,
    IoDocument as _, LatenciesDocument as _, LimitsDocument as _, MakeForkDocument as _,
    MetersDocument as _, OperationDocument as _, OperationState as _, PrepareDocument as _,
    PromoteDocument as _, PruneQuery as _, PutDocument as _, RenewDataDocument as _, Reply as _,
    Request as _, RestoreDocument as _, SalvageDocument as _, SalvageKind as _, SalvageRange as _,
    SalvageRanges as _, ServerDocument as _, SnapshotDocument as _, TakeSnapshotDocument as _,
    WarmDocument as _, WarmState as _, WarmUpDocument as _,
};
use glidefs::device::{
    Access as _, BlockDevice as _, ConnectError as _, Exports as _, Fua as _, IoError as _,
    Lasting as _, Look as _, PREFETCH_HELD_BYTES as _, Run as _, RunKind as _,
};
use glidefs::export::clients::Sharing as _;
use glidefs::export::connection::Connection as _;
use glidefs::export::former::Departed as _;
use glidefs::export::registry::Registry as _;
use glidefs::export::shelf::Shelf as _;
use glidefs::export::siblings::Siblings as _;
use glidefs::export::site::{ExportConfig as _, Site as _};
use glidefs::export::{Export as _, Role as _};
use glidefs::meter::store::{
    ANSWERED as _, Call as _, Done as _, Kind as _, Outcome as _, StoreLatency as _,
    StoreMeter as _, StoreRequests as _, StoreUse as _,
};
use glidefs::meter::{BOUNDS_NS as _, Histogram as _, Latency as _};
use glidefs::metrics::{Process as _, render as _};
use glidefs::nbd::wire::{
    BLOCK_BYTES_MIN as _, BLOCK_BYTES_PREFERRED as _, CHUNK_HEADER_BYTES as _, CHUNK_MAGIC as _,
    ChunkHeader as _, Cursor as _, EXPORT_NAME_PADDING_BYTES as _, Errno as _, GREETING_BYTES as _,
    GREETING_MAGIC as _, OPTION_HEADER_BYTES as _, OPTION_MAGIC as _,
    OPTION_REPLY_HEADER_BYTES as _, OPTION_REPLY_MAGIC as _, OptionHeader as _,
    REQUEST_BYTES_MAX as _, REQUEST_HEADER_BYTES as _, REQUEST_MAGIC as _, RequestHeader as _,
    SIMPLE_REPLY_BYTES as _, SIMPLE_REPLY_MAGIC as _, STRING_BYTES_MAX as _, Violation as _,
    allocation as _, chunk as _, clip as _, command as _, export as _, flag as _, hello as _,
    info as _, option as _, push_option_reply as _, push_string as _, reply as _,
    simple_reply as _,
};
use glidefs::nbd::{
    CONNECTIONS_MAX as _, HANDSHAKE_TIMEOUT as _, HANDSHAKES_OF_ONE_MAX as _, Handed as _,
    LINGER_TIMEOUT as _, Limits as _, ORPHAN_TIMEOUT as _, PAYLOAD_IN_FLIGHT_MAX_BYTES as _,
    PAYLOAD_OF_ALL_MAX_BYTES as _, PAYLOAD_OF_ONE_MIN_BYTES as _, REQUESTS_IN_FLIGHT_MAX as _,
    Server as _, Visitor as _,
};
use glidefs::shard::{Drain as _, Shard as _, ShardConfig as _, ShardError as _};
use glidefs::switchboard::Switchboard as _;
use glidefs::sync::SyncConfig as _;
use glidefs::sync::plan::{
    BLOCKS_PER_BATCH_MAX as _, FRAME_PAGES_MAX as _, FrameKind as _, FramePlan as _,
    SEGMENT_FRAMES_MAX as _, SegmentLimits as _, SegmentPlan as _, plan as _, within as _,
};
use glidefs::volume::{
    Audit as _, BURST_MS_DEFAULT as _, BURST_MS_MAX as _, BYTES_PER_S_MIN as _, BootObject as _,
    Bucket as _, BucketConfig as _, Change as _, Changed as _, Collected as _, Compression as _,
    DataKeyView as _, Deletes as _, Flattened as _, Fork as _, ForkView as _, Form as _,
    FoundName as _, FrameContent as _, FrameRef as _, GROUP_MEMBERS_MAX as _,
    GROUP_MEMBERS_MIN as _, GUESTS_MAX as _, GroupFork as _, GroupName as _, GroupState as _,
    GroupView as _, InUse as _, KeptAll as _, KeyChange as _, KeyringCost as _, Keyslots as _,
    Limits as _, Looked as _, MemberView as _, Members as _, Metered as _, NewDataKey as _,
    Owner as _, PlainFrame as _, Prefix as _, Publish as _, Published as _, Purged as _,
    Renewal as _, Repacked as _, Restore as _, RootView as _, SEGMENT_BYTES_MAX as _,
    SEGMENT_ENTRIES_MAX as _, SNAPSHOTS_MAX as _, Scope as _, SlotView as _, SnapshotChange as _,
    SnapshotView as _, Source as _, Swept as _, Tidied as _, Tidy as _, Totals as _, Uploaded as _,
    Volume as _, VolumeError as _, VolumeName as _, VolumeState as _, versions_hint as _,
};
