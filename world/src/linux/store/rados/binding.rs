//! The part of librados that GlideFS uses, loaded at run time. Every call blocks. Signatures follow `rados/librados.h`.

#![expect(unsafe_code, reason = "calls a C library")]

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::io;
use std::ptr::{null, null_mut};
use std::sync::OnceLock;

use libloading::Library;

type Handle = *mut c_void;
type Text = *const c_char;

const COMPARE_EQUAL: u8 = 1;
const COMPARE_AT_LEAST: u8 = 4;
/// Fail with an error on a full pool instead of blocking.
const FULL_TRY: c_int = 64;

macro_rules! functions {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        struct Functions {
            $($name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
            _library: Library,
        }

        impl Functions {
            fn load() -> Result<Self, libloading::Error> {
                // SAFETY: the initializers of librados have no preconditions.
                let library = unsafe { Library::new("librados.so.2") }?;
                $(
                    // SAFETY: the type is the one in the header of this ABI version, and the library is never unloaded.
                    let $name = *unsafe { library.get(concat!("rados_", stringify!($name))) }?;
                )*
                Ok(Self { $($name,)* _library: library })
            }
        }
    };
}

functions! {
    create(*mut Handle, Text) -> c_int;
    conf_read_file(Handle, Text) -> c_int;
    conf_set(Handle, Text, Text) -> c_int;
    connect(Handle) -> c_int;
    shutdown(Handle);
    cluster_fsid(Handle, *mut u8, usize) -> c_int;
    ioctx_create(Handle, Text, *mut Handle) -> c_int;
    ioctx_destroy(Handle);
    ioctx_get_id(Handle) -> i64;
    getxattr(Handle, Text, Text, *mut u8, usize) -> c_int;
    stat(Handle, Text, *mut u64, *mut libc::time_t) -> c_int;
    read(Handle, Text, *mut u8, usize, u64) -> c_int;
    create_write_op() -> Handle;
    release_write_op(Handle);
    write_op_create(Handle, c_int, Text);
    write_op_assert_exists(Handle);
    write_op_cmpxattr(Handle, Text, u8, *const u8, usize);
    write_op_setxattr(Handle, Text, *const u8, usize);
    write_op_write(Handle, *const u8, usize, u64);
    write_op_write_full(Handle, *const u8, usize);
    write_op_remove(Handle);
    write_op_omap_set(Handle, *const Text, *const Text, *const usize, usize);
    write_op_omap_rm_keys(Handle, *const Text, usize);
    write_op_operate(Handle, Handle, Text, *mut libc::time_t, c_int) -> c_int;
    create_read_op() -> Handle;
    release_read_op(Handle);
    read_op_omap_get_keys2(Handle, Text, u64, *mut Handle, *mut u8, *mut c_int);
    read_op_operate(Handle, Handle, Text, c_int) -> c_int;
    omap_get_next(Handle, *mut Text, *mut Text, *mut usize) -> c_int;
    omap_get_end(Handle);
}

/// Calls librados. The caller passes live handles, NUL-terminated strings, and buffers with their own lengths.
macro_rules! call {
    ($pool:ident.$name:ident($($argument:expr),*)) => {{
        // SAFETY: `Pool` owns its handles until it is dropped. Calls are synchronous and operations copy their inputs,
        // so each pointer outlives its use.
        unsafe { ($pool.functions.$name)($($argument),*) }
    }};
}

/// One step of an atomic write. A failed comparison gives `ECANCELED`.
pub(super) enum Step<'a> {
    CreateNew,
    MustExist,
    AttributeIs(&'a CStr, &'a str),
    /// Compares as text.
    AttributeAtMost(&'a CStr, &'a str),
    SetAttribute(&'a CStr, &'a str),
    Write(u64, &'a [u8]),
    Replace(&'a [u8]),
    Remove,
    AddKey(&'a CStr),
    RemoveKey(&'a CStr),
}

/// A connection to one pool.
pub(super) struct Pool {
    functions: &'static Functions,
    cluster: Handle,
    io: Handle,
}

// SAFETY: librados handles are not tied to a thread.
unsafe impl Send for Pool {}
// SAFETY: librados allows concurrent I/O on one context, and its settings never change after `connect`.
unsafe impl Sync for Pool {}

fn check(code: c_int) -> io::Result<usize> {
    usize::try_from(code).map_err(|_negative| io::Error::from_raw_os_error(-code))
}

impl Pool {
    pub(super) fn connect(config: &super::RadosConfig) -> io::Result<Self> {
        static FUNCTIONS: OnceLock<Functions> = OnceLock::new();
        let loaded = Functions::load().map_err(|error| {
            io::Error::other(format!(
                "cannot load librados.so.2 ({error}); install librados2"
            ))
        })?;
        let mut pool = Self {
            functions: FUNCTIONS.get_or_init(|| loaded),
            cluster: null_mut(),
            io: null_mut(),
        };
        let (user, conf, name) = (
            CString::new(&*config.user)?,
            CString::new(&*config.conf)?,
            CString::new(&*config.pool)?,
        );
        let step = |code, what: String| {
            check(code)
                .map_err(|error| io::Error::new(error.kind(), format!("cannot {what}: {error}")))
        };
        check(call!(pool.create(&raw mut pool.cluster, user.as_ptr())))?;
        step(
            call!(pool.conf_read_file(pool.cluster, conf.as_ptr())),
            format!("read {} (`ceph.conf`)", config.conf),
        )?;
        for (option, seconds) in [
            (c"client_mount_timeout", c"10"),
            (c"rados_mon_op_timeout", c"10"),
            (c"rados_osd_op_timeout", c"30"),
        ] {
            check(call!(pool.conf_set(
                pool.cluster,
                option.as_ptr(),
                seconds.as_ptr()
            )))?;
        }
        step(
            call!(pool.connect(pool.cluster)),
            format!(
                "connect to Ceph as client.{} (check the monitors and the keyring in {})",
                config.user, config.conf
            ),
        )?;
        step(
            call!(pool.ioctx_create(pool.cluster, name.as_ptr(), &raw mut pool.io)),
            format!("open Ceph pool `{}` (check that it exists)", config.pool),
        )?;
        Ok(pool)
    }

    /// The cluster's UUID and the pool's number, which Ceph never reuses.
    pub(super) fn identity(&self) -> io::Result<String> {
        let mut fsid = vec![0; 64];
        let len = check(call!(self.cluster_fsid(
            self.cluster,
            fsid.as_mut_ptr(),
            fsid.len()
        )))?;
        fsid.truncate(len);
        Ok(format!(
            "{}/{}",
            String::from_utf8_lossy(&fsid),
            call!(self.ioctx_get_id(self.io))
        ))
    }

    pub(super) fn attribute(&self, object: &str, name: &CStr) -> io::Result<String> {
        let (object, mut value) = (CString::new(object)?, vec![0; 256]);
        let len = check(call!(self.getxattr(
            self.io,
            object.as_ptr(),
            name.as_ptr(),
            value.as_mut_ptr(),
            value.len()
        )))?;
        value.truncate(len);
        String::from_utf8(value).map_err(io::Error::other)
    }

    pub(super) fn size(&self, object: &str) -> io::Result<u64> {
        let (object, mut size) = (CString::new(object)?, 0);
        check(call!(self.stat(
            self.io,
            object.as_ptr(),
            &raw mut size,
            null_mut()
        )))?;
        Ok(size)
    }

    /// Returns fewer bytes at the end of the object.
    pub(super) fn read(&self, object: &str, offset: u64, len: u64) -> io::Result<Vec<u8>> {
        let (object, mut bytes) = (
            CString::new(object)?,
            vec![0; usize::try_from(len).map_err(io::Error::other)?],
        );
        // To librados, a length of zero means the whole object.
        if len > 0 {
            let read = check(call!(self.read(
                self.io,
                object.as_ptr(),
                bytes.as_mut_ptr(),
                bytes.len(),
                offset
            )))?;
            bytes.truncate(read);
        }
        Ok(bytes)
    }

    /// Applies all steps or none.
    pub(super) fn write(&self, object: &str, steps: &[Step<'_>]) -> io::Result<()> {
        let object = CString::new(object)?;
        let op = call!(self.create_write_op());
        for step in steps {
            self.add(op, step);
        }
        let code = call!(self.write_op_operate(op, self.io, object.as_ptr(), null_mut(), FULL_TRY));
        call!(self.release_write_op(op));
        check(code).map(drop)
    }

    fn add(&self, op: Handle, step: &Step<'_>) {
        match *step {
            Step::CreateNew => call!(self.write_op_create(op, 1, null())),
            Step::MustExist => call!(self.write_op_assert_exists(op)),
            Step::AttributeIs(name, value) => call!(self.write_op_cmpxattr(
                op,
                name.as_ptr(),
                COMPARE_EQUAL,
                value.as_ptr(),
                value.len()
            )),
            // The supplied value is the left operand.
            Step::AttributeAtMost(name, value) => call!(self.write_op_cmpxattr(
                op,
                name.as_ptr(),
                COMPARE_AT_LEAST,
                value.as_ptr(),
                value.len()
            )),
            Step::SetAttribute(name, value) => {
                call!(self.write_op_setxattr(op, name.as_ptr(), value.as_ptr(), value.len()));
            }
            Step::Write(offset, bytes) => {
                call!(self.write_op_write(op, bytes.as_ptr(), bytes.len(), offset));
            }
            Step::Replace(bytes) => {
                call!(self.write_op_write_full(op, bytes.as_ptr(), bytes.len()));
            }
            Step::Remove => call!(self.write_op_remove(op)),
            Step::AddKey(key) => {
                call!(self.write_op_omap_set(op, &key.as_ptr(), &c"".as_ptr(), &0, 1));
            }
            Step::RemoveKey(key) => call!(self.write_op_omap_rm_keys(op, &key.as_ptr(), 1)),
        }
    }

    /// The next keys of an object's sorted map. Empty only at the end.
    pub(super) fn keys(
        &self,
        object: &str,
        after: &str,
        count_max: u64,
    ) -> io::Result<Vec<String>> {
        let (object, after) = (CString::new(object)?, CString::new(after)?);
        let (mut iterator, mut more, mut result) = (null_mut(), 0, 0);
        let op = call!(self.create_read_op());
        call!(self.read_op_omap_get_keys2(
            op,
            after.as_ptr(),
            count_max,
            &raw mut iterator,
            &raw mut more,
            &raw mut result
        ));
        let outcome =
            check(call!(self.read_op_operate(op, self.io, object.as_ptr(), 0))).and(check(result));
        let mut keys = Vec::new();
        let (mut key, mut value, mut len) = (null(), null(), 0);
        while outcome.is_ok()
            && call!(self.omap_get_next(iterator, &raw mut key, &raw mut value, &raw mut len)) == 0
            && !key.is_null()
        {
            // SAFETY: the key is NUL-terminated and valid until `omap_get_end`.
            keys.push(
                unsafe { CStr::from_ptr(key) }
                    .to_string_lossy()
                    .into_owned(),
            );
        }
        call!(self.release_read_op(op));
        call!(self.omap_get_end(iterator));
        outcome.map(|_| keys)
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        if !self.io.is_null() {
            call!(self.ioctx_destroy(self.io));
        }
        if !self.cluster.is_null() {
            call!(self.shutdown(self.cluster));
        }
    }
}
