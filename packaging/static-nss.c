// Linked into the static binaries: host names come from /etc/hosts and DNS, which glibc 2.34 and later have built in.
// Otherwise glibc loads the modules that /etc/nsswitch.conf names, which must match the glibc of the build.

#include <nss.h>

#if !__GLIBC_PREREQ(2, 34)
#error "static binaries cannot resolve names with this glibc; build on a system with glibc 2.34 or later"
#endif

__attribute__((constructor)) static void use_built_in_lookups(void) {
    __nss_configure_lookup("hosts", "files dns");
}
