//! `nexusfs._native`: [`nexus::Fs`] for Python. The package's Python modules give it its public form, and
//! `_native.pyi` has its types.

mod connect;
mod errors;
mod file;
mod fs;
mod handle;
mod path;
mod results;
mod worker;

use pyo3::prelude::*;

#[pymodule]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("VERSION", env!("CARGO_PKG_VERSION"))?;
    module.add("CHUNK_BYTES", file::CHUNK_BYTES)?;
    module.add_class::<fs::NativeFs>()?;
    module.add_class::<file::NativeFile>()?;
    module.add_function(wrap_pyfunction!(connect::open, module)?)?;
    module.add_function(wrap_pyfunction!(connect::connect, module)?)
}
