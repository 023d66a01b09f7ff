//! The S3 operations that GlideFS uses. `s3s` answers the others with 501.

use std::io;
use std::io::ErrorKind::{
    AlreadyExists, InvalidFilename, InvalidInput, IsADirectory, NotADirectory,
};
use std::sync::atomic::Ordering::SeqCst;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::StreamExt as _;
use s3s::dto::{
    self, CommonPrefix, DeleteObjectInput, DeleteObjectOutput, DeleteObjectsInput,
    DeleteObjectsOutput, DeletedObject, ETagCondition, GetObjectInput, GetObjectOutput,
    HeadObjectInput, HeadObjectOutput, ListObjectsV2Input, ListObjectsV2Output, PutObjectInput,
    PutObjectOutput, StreamingBlob,
};
use s3s::{Body, S3, S3Error, S3Request, S3Response, S3Result, s3_error};

use super::endpoint::{Endpoint, Operation};
use super::objects::{self, Depth, Object, Objects};
use super::{BUCKET, Faults};

const PAGE_KEYS_MAX: i32 = 1000;

#[async_trait::async_trait]
impl S3 for Endpoint {
    async fn put_object(
        &self,
        request: S3Request<PutObjectInput>,
    ) -> S3Result<S3Response<PutObjectOutput>> {
        let mut input = request.input;
        check_bucket(&input.bucket)?;
        let body = receive(input.body.take()).await?;
        self.counts.put_bytes.fetch_add(body.len() as u64, SeqCst);
        let checksum = objects::checksum(&body);
        let encoded = BASE64_STANDARD.encode(checksum.to_be_bytes());
        let put = |objects: &mut Objects| {
            if input
                .checksum_crc64nvme
                .as_ref()
                .is_some_and(|it| *it != encoded)
            {
                return Err(s3_error!(BadDigest));
            }
            let current = objects.get(&input.key).map_err(failed)?;
            check_write_conditions(&input, current.as_ref(), &self.faults)?;
            objects.put(&input.key, &body, checksum).map_err(failed)
        };
        let etag = self.perform(Operation::Put, &input.key, put).await?;
        Ok(S3Response::new(PutObjectOutput {
            e_tag: Some(etag),
            checksum_crc64nvme: input.checksum_crc64nvme,
            version_id: self
                .faults
                .versioned
                .load(SeqCst)
                .then(|| "one-of-many".to_owned()),
            ..PutObjectOutput::default()
        }))
    }

    async fn get_object(
        &self,
        request: S3Request<GetObjectInput>,
    ) -> S3Result<S3Response<GetObjectOutput>> {
        let input = request.input;
        check_bucket(&input.bucket)?;
        let object = self
            .perform(Operation::Get, &input.key, |it| find(it, &input.key))
            .await?;
        check_read_conditions(input.if_match, input.if_none_match, &object)?;
        let range = match input.range {
            Some(range) => range.check(object.bytes)?,
            None => 0..object.bytes,
        };
        let data = object.read(&range).map_err(failed)?;
        self.counts.get_bytes.fetch_add(data.len() as u64, SeqCst);
        let is_partial = input.range.is_some() && !data.is_empty();
        Ok(S3Response::new(GetObjectOutput {
            content_length: data.len().try_into().ok(),
            content_range: is_partial
                .then(|| format!("bytes {}-{}/{}", range.start, range.end - 1, object.bytes)),
            body: Some(Body::from(data).into()),
            e_tag: Some(object.etag),
            last_modified: Some(object.modified.into()),
            ..GetObjectOutput::default()
        }))
    }

    async fn head_object(
        &self,
        request: S3Request<HeadObjectInput>,
    ) -> S3Result<S3Response<HeadObjectOutput>> {
        let input = request.input;
        check_bucket(&input.bucket)?;
        let object = self
            .perform(Operation::Head, &input.key, |it| find(it, &input.key))
            .await?;
        check_read_conditions(input.if_match, input.if_none_match, &object)?;
        Ok(S3Response::new(HeadObjectOutput {
            content_length: object.bytes.try_into().ok(),
            e_tag: Some(object.etag),
            last_modified: Some(object.modified.into()),
            ..HeadObjectOutput::default()
        }))
    }

    async fn delete_object(
        &self,
        request: S3Request<DeleteObjectInput>,
    ) -> S3Result<S3Response<DeleteObjectOutput>> {
        let input = request.input;
        check_bucket(&input.bucket)?;
        if input.if_match.is_some() {
            return Err(s3_error!(NotImplemented, "deletes have no conditions"));
        }
        if self.faults.denies_deletes.load(SeqCst) {
            return Err(s3_error!(AccessDenied));
        }
        self.perform(Operation::Delete, &input.key, |it| {
            it.delete(&input.key).map_err(failed)
        })
        .await?;
        Ok(S3Response::new(DeleteObjectOutput::default()))
    }

    /// The trace and the limit per key see only the first key.
    async fn delete_objects(
        &self,
        request: S3Request<DeleteObjectsInput>,
    ) -> S3Result<S3Response<DeleteObjectsOutput>> {
        check_bucket(&request.input.bucket)?;
        if self.faults.denies_deletes.load(SeqCst) {
            return Err(s3_error!(AccessDenied));
        }
        let named = request.input.delete.objects;
        let first = named.first().ok_or_else(|| s3_error!(MalformedXML))?;
        let delete = |objects: &mut Objects| {
            named
                .iter()
                .try_for_each(|it| objects.delete(&it.key).map_err(failed))
        };
        self.perform(Operation::Delete, &first.key, delete).await?;
        let deleted = named.into_iter().map(|it| DeletedObject {
            key: Some(it.key),
            ..DeletedObject::default()
        });
        Ok(S3Response::new(DeleteObjectsOutput {
            deleted: Some(deleted.collect()),
            ..DeleteObjectsOutput::default()
        }))
    }

    async fn list_objects_v2(
        &self,
        request: S3Request<ListObjectsV2Input>,
    ) -> S3Result<S3Response<ListObjectsV2Output>> {
        let input = request.input;
        check_bucket(&input.bucket)?;
        let prefix = input.prefix.as_deref().unwrap_or_default();
        let page = self.perform(Operation::List, prefix, |it| list_page(it, prefix, &input));
        page.await.map(S3Response::new)
    }
}

fn check_bucket(name: &str) -> S3Result<()> {
    if name != BUCKET {
        return Err(s3_error!(NoSuchBucket));
    }
    Ok(())
}

async fn receive(mut body: Option<StreamingBlob>) -> S3Result<Vec<u8>> {
    let mut parts = Vec::new();
    while let Some(body) = &mut body
        && let Some(part) = body.next().await
    {
        parts.push(part.map_err(|error| s3_error!(IncompleteBody, "{error}"))?);
    }
    Ok(parts.concat())
}

fn check_write_conditions(
    input: &PutObjectInput,
    current: Option<&Object>,
    faults: &Faults,
) -> S3Result<()> {
    let holds = match (&input.if_match, current) {
        _ if faults.careless.load(SeqCst) => true,
        (Some(_), _) if faults.refuses_if_match.load(SeqCst) => false,
        (Some(_), None) if !faults.creates_absent.load(SeqCst) => return Err(s3_error!(NoSuchKey)),
        (_, None) => true,
        (wanted, Some(object)) => {
            input.if_none_match.is_none() && wanted.as_ref().is_none_or(|it| matches(it, object))
        }
    };
    holds
        .then_some(())
        .ok_or_else(|| s3_error!(PreconditionFailed))
}

fn check_read_conditions(
    if_match: Option<ETagCondition>,
    if_none_match: Option<ETagCondition>,
    object: &Object,
) -> S3Result<()> {
    if if_match.is_some_and(|it| !matches(&it, object)) {
        return Err(s3_error!(PreconditionFailed));
    }
    if if_none_match.is_some_and(|it| matches(&it, object)) {
        let mut error = s3_error!(NotModified);
        error.set_headers(
            object
                .etag
                .to_http_header()
                .into_iter()
                .map(|it| (hyper::header::ETAG, it))
                .collect(),
        );
        return Err(error);
    }
    Ok(())
}

fn matches(condition: &ETagCondition, object: &Object) -> bool {
    condition.is_any()
        || condition
            .as_etag()
            .is_some_and(|it| it.strong_cmp(&object.etag))
}

fn find(objects: &mut Objects, key: &str) -> S3Result<Object> {
    objects
        .get(key)
        .map_err(failed)?
        .ok_or_else(|| s3_error!(NoSuchKey))
}

fn list_page(
    objects: &mut Objects,
    prefix: &str,
    input: &ListObjectsV2Input,
) -> S3Result<ListObjectsV2Output> {
    let depth = match input.delimiter.as_deref() {
        None | Some("") => Depth::Recursive,
        Some("/") => Depth::Children,
        Some(_) => return Err(s3_error!(NotImplemented, "the only delimiter is `/`")),
    };
    let keys_max = input.max_keys.unwrap_or(PAGE_KEYS_MAX).min(PAGE_KEYS_MAX);
    let length = usize::try_from(keys_max).map_err(|_negative| s3_error!(InvalidArgument))?;
    let after = input
        .continuation_token
        .as_ref()
        .or(input.start_after.as_ref());
    let mut names = objects.list(prefix, depth).map_err(failed)?;
    names.retain(|name| Some(name) > after);
    let has_more = names.len() > length;
    names.truncate(length);
    let next = names.last().filter(|_| has_more).cloned();
    let (mut contents, mut prefixes) = (Vec::new(), Vec::new());
    for name in names {
        if name.ends_with('/') {
            prefixes.push(CommonPrefix { prefix: Some(name) });
        } else if let Some(object) = objects.get(&name).map_err(failed)? {
            contents.push(dto::Object {
                key: Some(name),
                size: object.bytes.try_into().ok(),
                e_tag: Some(object.etag),
                last_modified: Some(object.modified.into()),
                ..dto::Object::default()
            });
        }
    }
    Ok(ListObjectsV2Output {
        key_count: (contents.len() + prefixes.len()).try_into().ok(),
        max_keys: Some(keys_max),
        is_truncated: Some(next.is_some()),
        next_continuation_token: next,
        contents: Some(contents),
        common_prefixes: Some(prefixes),
        ..ListObjectsV2Output::default()
    })
}

fn failed(error: io::Error) -> S3Error {
    match error.kind() {
        InvalidInput | InvalidFilename | AlreadyExists | IsADirectory | NotADirectory => {
            s3_error!(InvalidArgument, "this key cannot be a file: {error}")
        }
        _ => s3_error!(InternalError, "{error}"),
    }
}
