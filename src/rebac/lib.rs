//! Relationship-based access control in OpenFGA's modelling language.
