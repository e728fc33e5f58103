//! Confines a command with Linux namespaces, Landlock and seccomp.
