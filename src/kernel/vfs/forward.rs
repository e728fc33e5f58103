//! The [`forward!`](crate::forward) macro, for wrappers around a [`FileSystem`](super::FileSystem).

/// Implements the named methods of [`FileSystem`](crate::vfs::FileSystem) by calling the same method on a field.
///
/// Write `forward!(inner: getattr, readlink)` inside the `impl` block. A wrapper has to name each method that it passes
/// through, so one that is added to the trait cannot bypass it unnoticed.
#[macro_export]
macro_rules! forward {
    ($inner:ident: $($method:ident),+ $(,)?) => {
        $($crate::forward!(@$method $inner);)+
    };
    (@define $inner:ident $method:ident($($arg:ident: $ty:ty),*) -> $result:ty) => {
        fn $method(&self, ctx: &$crate::vfs::RequestContext, $($arg: $ty),*) -> $crate::Result<$result> {
            $crate::vfs::FileSystem::$method(&*self.$inner, ctx, $($arg),*)
        }
    };
    (@lookup $inner:ident) => {
        $crate::forward!(@define $inner lookup(dir: $crate::FileId, name: &[u8]) -> $crate::fs::Attr);
    };
    (@forget $inner:ident) => {
        fn forget(&self, file: $crate::FileId, count: u64) {
            $crate::vfs::FileSystem::forget(&*self.$inner, file, count)
        }
    };
    (@getattr $inner:ident) => {
        $crate::forward!(@define $inner getattr(file: $crate::FileId, handle: Option<$crate::vfs::Handle>) ->
            $crate::fs::Attr);
    };
    (@setattr $inner:ident) => {
        $crate::forward!(@define $inner setattr(file: $crate::FileId, handle: Option<$crate::vfs::Handle>,
            change: &$crate::vfs::SetAttr) -> $crate::fs::Attr);
    };
    (@set_protection $inner:ident) => {
        $crate::forward!(@define $inner set_protection(file: $crate::FileId, protection: $crate::model::Protection) ->
            ());
    };
    (@readlink $inner:ident) => {
        $crate::forward!(@define $inner readlink(file: $crate::FileId) -> $crate::vfs::Bytes);
    };
    (@mknod $inner:ident) => {
        $crate::forward!(@define $inner mknod(dir: $crate::FileId, name: &[u8], kind: $crate::command::NewKind,
            mode: u32) -> $crate::fs::Attr);
    };
    (@link $inner:ident) => {
        $crate::forward!(@define $inner link(file: $crate::FileId, dir: $crate::FileId, name: &[u8]) ->
            $crate::fs::Attr);
    };
    (@unlink $inner:ident) => {
        $crate::forward!(@define $inner unlink(dir: $crate::FileId, name: &[u8]) -> ());
    };
    (@rmdir $inner:ident) => {
        $crate::forward!(@define $inner rmdir(dir: $crate::FileId, name: &[u8]) -> ());
    };
    (@rename $inner:ident) => {
        $crate::forward!(@define $inner rename(from: ($crate::FileId, &[u8]), to: ($crate::FileId, &[u8]),
            mode: $crate::command::RenameMode, whiteout: bool) -> ());
    };
    (@open $inner:ident) => {
        $crate::forward!(@define $inner open(file: $crate::FileId, flags: $crate::vfs::OpenFlags) ->
            $crate::vfs::Opened);
    };
    (@create $inner:ident) => {
        $crate::forward!(@define $inner create(dir: $crate::FileId, name: &[u8], mode: u32,
            flags: $crate::vfs::OpenFlags) -> ($crate::fs::Attr, $crate::vfs::Opened));
    };
    (@tmpfile $inner:ident) => {
        $crate::forward!(@define $inner tmpfile(dir: $crate::FileId, mode: u32) -> ($crate::fs::Attr,
            $crate::vfs::Opened));
    };
    (@read $inner:ident) => {
        $crate::forward!(@define $inner read(file: $crate::FileId, handle: $crate::vfs::Handle, offset: u64, out: &mut
            [u8]) -> usize);
    };
    (@write $inner:ident) => {
        $crate::forward!(@define $inner write(file: $crate::FileId, handle: $crate::vfs::Handle,
            at: $crate::vfs::Position, data: &[u8]) -> usize);
    };
    (@flush $inner:ident) => {
        $crate::forward!(@define $inner flush(file: $crate::FileId, handle: $crate::vfs::Handle, lock_owner: u64) ->
            ());
    };
    (@release $inner:ident) => {
        $crate::forward!(@define $inner release(file: $crate::FileId, handle: $crate::vfs::Handle) -> ());
    };
    (@fsync $inner:ident) => {
        $crate::forward!(@define $inner fsync(file: $crate::FileId, handle: $crate::vfs::Handle, data_only: bool) ->
            ());
    };
    (@fallocate $inner:ident) => {
        $crate::forward!(@define $inner fallocate(file: $crate::FileId, handle: $crate::vfs::Handle,
            op: $crate::command::RangeOp, range: (u64, u64)) -> ());
    };
    (@seek $inner:ident) => {
        $crate::forward!(@define $inner seek(file: $crate::FileId, handle: $crate::vfs::Handle, offset: u64,
            what: $crate::fs::Seek) -> u64);
    };
    (@copy_file_range $inner:ident) => {
        $crate::forward!(@define $inner copy_file_range(from: ($crate::FileId, $crate::vfs::Handle, u64),
            to: ($crate::FileId, $crate::vfs::Handle, u64), len: u64) -> u64);
    };
    (@opendir $inner:ident) => {
        $crate::forward!(@define $inner opendir(dir: $crate::FileId) -> $crate::vfs::Handle);
    };
    (@readdir $inner:ident) => {
        $crate::forward!(@define $inner readdir(dir: $crate::FileId, handle: $crate::vfs::Handle, cookie: u64,
            with_attr: bool, sink: &mut $crate::vfs::DirSink<'_>) -> ());
    };
    (@releasedir $inner:ident) => {
        $crate::forward!(@define $inner releasedir(dir: $crate::FileId, handle: $crate::vfs::Handle) -> ());
    };
    (@fsyncdir $inner:ident) => {
        $crate::forward!(@define $inner fsyncdir(dir: $crate::FileId, handle: $crate::vfs::Handle) -> ());
    };
    (@statfs $inner:ident) => {
        $crate::forward!(@define $inner statfs(file: $crate::FileId) -> $crate::fs::FsStats);
    };
    (@getxattr $inner:ident) => {
        $crate::forward!(@define $inner getxattr(file: $crate::FileId, name: &[u8]) -> $crate::vfs::Bytes);
    };
    (@setxattr $inner:ident) => {
        $crate::forward!(@define $inner setxattr(file: $crate::FileId, name: &[u8], value: &[u8],
            flags: $crate::fs::XattrFlags) -> ());
    };
    (@listxattr $inner:ident) => {
        $crate::forward!(@define $inner listxattr(file: $crate::FileId) -> Vec<u8>);
    };
    (@removexattr $inner:ident) => {
        $crate::forward!(@define $inner removexattr(file: $crate::FileId, name: &[u8]) -> ());
    };
    (@test_lock $inner:ident) => {
        $crate::forward!(@define $inner test_lock(file: $crate::FileId, lock: &$crate::fs::LockRequest) ->
            Option<$crate::fs::LockFound>);
    };
    (@lock $inner:ident) => {
        $crate::forward!(@define $inner lock(file: $crate::FileId, handle: $crate::vfs::Handle,
            lock: &$crate::fs::LockRequest, wait: bool) -> ());
    };
    (@unlock $inner:ident) => {
        $crate::forward!(@define $inner unlock(file: $crate::FileId, lock: &$crate::fs::LockRequest) -> ());
    };
    (@errno $inner:ident) => {
        fn errno(&self, error: &$crate::Error) -> $crate::error::Errno {
            $crate::vfs::FileSystem::errno(&*self.$inner, error)
        }
    };
    (@cache $inner:ident) => {
        fn cache(&self) -> &dyn $crate::vfs::CacheControl {
            $crate::vfs::FileSystem::cache(&*self.$inner)
        }
    };
}
