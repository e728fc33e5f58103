//! [`NativeFs`]: the methods of [`Fs`], under the same names.

use std::ffi::OsString;
use std::fs::Permissions;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nexus::snapshots::{MergeOptions, PathFilter, Side};
use nexus::{File, Fs, OpenOptions};
use parking_lot::Mutex;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyBytes;

use crate::file::{CHUNK_BYTES, NativeFile};
use crate::handle::Length::{self, Long, Short};
use crate::handle::{Handle, Resource};
use crate::path::PathArgument;
use crate::results;

/// A note of a merge.
type KindAndText = (&'static str, String);

type Object<'py> = Bound<'py, PyAny>;

impl Resource for Fs {
    const NAME: &str = "file system";

    fn close(self) -> io::Result<()> {
        Fs::close(self)
    }

    fn flush(&self) -> io::Result<()> {
        self.clone().close()
    }
}

/// The fields of [`OpenOptions`].
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct OpenArguments {
    read: bool,
    write: bool,
    append: bool,
    truncate: bool,
    create: bool,
    create_new: bool,
}

/// The fields of [`PathFilter`].
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct FilterArguments {
    paths: Vec<PathArgument>,
    exclude: Vec<String>,
    all: bool,
}

impl From<FilterArguments> for PathFilter {
    fn from(FilterArguments { paths, exclude, all }: FilterArguments) -> PathFilter {
        PathFilter { paths: paths.iter().map(|path| path.to_path_buf()).collect(), exclude, all, excludes_file: None }
    }
}

/// The fields of [`MergeOptions`].
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct MergeArguments {
    filter: FilterArguments,
    prefer: Option<String>,
    markers: bool,
    dry_run: bool,
    again: bool,
}

#[pyclass(frozen, name = "Fs", module = "nexusfs._native")]
pub(crate) struct NativeFs {
    handle: Handle<Fs>,
}

impl NativeFs {
    pub(crate) fn new(handle: Handle<Fs>) -> NativeFs {
        NativeFs { handle }
    }

    fn on_path<R: Send + 'static>(
        &self,
        py: Python<'_>,
        length: Length,
        path: PathArgument,
        work: impl FnOnce(&Fs, PathArgument) -> io::Result<R> + Send + 'static,
    ) -> PyResult<R> {
        self.handle.call(py, length, &[&path.clone()], |fs| work(fs, path))
    }

    fn on_paths(
        &self,
        py: Python<'_>,
        first: PathArgument,
        second: PathArgument,
        work: fn(&Fs, PathArgument, PathArgument) -> io::Result<()>,
    ) -> PyResult<()> {
        self.handle.call(py, Short, &[&first.clone(), &second.clone()], move |fs| work(fs, first, second))
    }

    fn on_history<R: Send + 'static>(
        &self,
        py: Python<'_>,
        work: impl FnOnce(&Fs) -> io::Result<R> + Send + 'static,
    ) -> PyResult<R> {
        self.handle.call(py, Long, &[], work)
    }
}

#[pymethods]
impl NativeFs {
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        self.handle.close(py, Long, &[])
    }

    fn is_inherited(&self) -> bool {
        self.handle.is_inherited()
    }

    /// The name of the branch, if this is an open one of a server. The protocol gives it as `branch NAME`.
    fn server_branch(&self) -> Option<String> {
        self.handle.peek(|fs| Some(fs.connection()?.workspace()?.strip_prefix("branch ")?.to_owned()))
    }

    fn server_warning(&self) -> Option<String> {
        self.handle.peek(|fs| fs.connection()?.warning())
    }

    fn open(&self, py: Python<'_>, path: PathArgument, arguments: OpenArguments) -> PyResult<NativeFile> {
        let OpenArguments { read, write, append, truncate, create, create_new } = arguments;
        let mut options = OpenOptions::new();
        options.read(read).write(write).append(append).truncate(truncate).create(create).create_new(create_new);
        let own_path = path.clone();
        let handle = self.handle.open(py, Short, &[&path], move |fs| options.open(fs, own_path).map(Mutex::new))?;
        Ok(NativeFile::new(handle, path))
    }

    /// Reads a whole file in one call. Returns `None` if it is larger than a chunk.
    fn read_small<'py>(&self, py: Python<'py>, path: PathArgument) -> PyResult<Option<Bound<'py, PyBytes>>> {
        let data = self.on_path(py, Short, path, |fs, path| {
            let mut file = File::open(fs, path)?;
            let size = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
            if size > CHUNK_BYTES {
                return Ok(None);
            }
            let mut data = Vec::with_capacity(size);
            file.read_to_end(&mut data)?;
            Ok(Some(data))
        })?;
        Ok(data.map(|data| PyBytes::new(py, &data)))
    }

    fn write(&self, py: Python<'_>, path: PathArgument, data: PyBackedBytes) -> PyResult<()> {
        self.on_path(py, Short, path, |fs, path| fs.write(path, data))
    }

    fn metadata<'py>(&self, py: Python<'py>, path: PathArgument) -> PyResult<Object<'py>> {
        results::stat(py, &self.on_path(py, Short, path, Fs::metadata)?)
    }

    fn symlink_metadata<'py>(&self, py: Python<'py>, path: PathArgument) -> PyResult<Object<'py>> {
        results::stat(py, &self.on_path(py, Short, path, Fs::symlink_metadata)?)
    }

    fn list_names(&self, py: Python<'_>, path: PathArgument) -> PyResult<Vec<OsString>> {
        self.on_path(py, Long, path, |fs, path| fs.read_dir(path)?.map(|entry| Ok(entry?.file_name())).collect())
    }

    fn read_dir<'py>(&self, py: Python<'py>, path: PathArgument) -> PyResult<Vec<Object<'py>>> {
        let entries = self.on_path(py, Long, path, |fs, path| {
            let mut entries = Vec::new();
            for entry in fs.read_dir(path)? {
                let entry = entry?;
                match entry.metadata() {
                    Ok(metadata) => entries.push((entry.path(), metadata)),
                    // It has been removed since it was listed.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(entries)
        })?;
        entries.iter().map(|(path, metadata)| results::entry(py, path, metadata)).collect()
    }

    fn set_permissions(&self, py: Python<'_>, path: PathArgument, mode: u32) -> PyResult<()> {
        self.on_path(py, Short, path, move |fs, path| fs.set_permissions(path, Permissions::from_mode(mode)))
    }

    fn create_dir(&self, py: Python<'_>, path: PathArgument) -> PyResult<()> {
        self.on_path(py, Short, path, Fs::create_dir)
    }

    fn create_dir_all(&self, py: Python<'_>, path: PathArgument) -> PyResult<()> {
        self.on_path(py, Short, path, Fs::create_dir_all)
    }

    fn remove_file(&self, py: Python<'_>, path: PathArgument) -> PyResult<()> {
        self.on_path(py, Short, path, Fs::remove_file)
    }

    fn remove_dir(&self, py: Python<'_>, path: PathArgument) -> PyResult<()> {
        self.on_path(py, Short, path, Fs::remove_dir)
    }

    fn remove_dir_all(&self, py: Python<'_>, path: PathArgument) -> PyResult<()> {
        self.on_path(py, Long, path, Fs::remove_dir_all)
    }

    fn read_link(&self, py: Python<'_>, path: PathArgument) -> PyResult<OsString> {
        self.on_path(py, Short, path, Fs::read_link).map(OsString::from)
    }

    fn canonicalize(&self, py: Python<'_>, path: PathArgument) -> PyResult<OsString> {
        self.on_path(py, Short, path, Fs::canonicalize).map(OsString::from)
    }

    fn rename(&self, py: Python<'_>, source: PathArgument, target: PathArgument) -> PyResult<()> {
        self.on_paths(py, source, target, Fs::rename)
    }

    fn rename_no_replace(&self, py: Python<'_>, source: PathArgument, target: PathArgument) -> PyResult<()> {
        self.on_paths(py, source, target, Fs::rename_no_replace)
    }

    fn symlink(&self, py: Python<'_>, target: PathArgument, link: PathArgument) -> PyResult<()> {
        self.on_paths(py, target, link, Fs::symlink)
    }

    fn hard_link(&self, py: Python<'_>, original: PathArgument, link: PathArgument) -> PyResult<()> {
        self.on_paths(py, original, link, Fs::hard_link)
    }

    fn subtree(&self, py: Python<'_>, path: PathArgument) -> PyResult<NativeFs> {
        let named: &Path = &path.clone();
        self.handle.open(py, Short, &[named], |fs| fs.subtree(path)).map(NativeFs::new)
    }

    fn as_principal(&self, py: Python<'_>, principal: String) -> PyResult<NativeFs> {
        self.handle.open(py, Long, &[], move |fs| fs.as_principal(&principal)).map(NativeFs::new)
    }

    fn create_snapshot(&self, py: Python<'_>, path: PathArgument, name: String) -> PyResult<()> {
        self.on_path(py, Long, path, move |fs, path| fs.create_snapshot(path, &name))
    }

    fn snapshots<'py>(&self, py: Python<'py>) -> PyResult<Vec<Object<'py>>> {
        self.on_history(py, Fs::snapshots)?.iter().map(|one| results::saved(py, one)).collect()
    }

    fn open_snapshot(&self, py: Python<'_>, name: String) -> PyResult<NativeFs> {
        self.handle.open(py, Long, &[], move |fs| fs.open_snapshot(&name)).map(NativeFs::new)
    }

    fn restore_snapshot<'py>(&self, py: Python<'py>, name: String) -> PyResult<Object<'py>> {
        results::restored(py, &self.on_history(py, move |fs| fs.restore_snapshot(&name))?)
    }

    fn remove_snapshot(&self, py: Python<'_>, name: String) -> PyResult<()> {
        self.on_history(py, move |fs| fs.remove_snapshot(&name))
    }

    fn create_branch(&self, py: Python<'_>, path: PathArgument, name: String) -> PyResult<()> {
        self.on_path(py, Long, path, move |fs, path| fs.create_branch(path, &name))
    }

    fn branches<'py>(&self, py: Python<'py>) -> PyResult<Vec<Object<'py>>> {
        self.on_history(py, Fs::branches)?.iter().map(|one| results::saved(py, one)).collect()
    }

    fn open_branch(&self, py: Python<'_>, name: String) -> PyResult<NativeFs> {
        self.handle.open(py, Long, &[], move |fs| fs.open_branch(&name)).map(NativeFs::new)
    }

    fn remove_branch(&self, py: Python<'_>, name: String) -> PyResult<()> {
        self.on_history(py, move |fs| fs.remove_branch(&name))
    }

    fn diff<'py>(&self, py: Python<'py>, name: String, filter: FilterArguments) -> PyResult<Object<'py>> {
        results::changes(py, &self.on_history(py, move |fs| fs.diff(&name, &filter.into()))?)
    }

    fn merge<'py>(
        &self,
        py: Python<'py>,
        name: String,
        arguments: MergeArguments,
    ) -> PyResult<(Object<'py>, Vec<KindAndText>)> {
        let MergeArguments { filter, prefer, markers, dry_run, again } = arguments;
        let prefer = match prefer.as_deref() {
            None => None,
            Some("ours") => Some(Side::Ours),
            Some("theirs") => Some(Side::Theirs),
            Some(other) => {
                return Err(PyValueError::new_err(format!("prefer must be 'ours' or 'theirs', not '{other}'")));
            }
        };
        let options = MergeOptions { filter: filter.into(), prefer, dry_run, again, markers };
        let merged = self.on_history(py, move |fs| fs.merge(&name, &options))?;
        let notes = merged.typed_notes.iter().map(|note| (note.kind.as_str(), note.text.clone())).collect();
        Ok((results::changes(py, &merged)?, notes))
    }
}
