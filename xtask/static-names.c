/* Linked into the static programs of a release.
 *
 * A static glibc loads the modules that /etc/nsswitch.conf names, and those of another system can crash it. So the
 * programs use only the two sources that are built in. */
#include <nss.h>

__attribute__((constructor)) static void use_built_in_sources(void) {
    __nss_configure_lookup("hosts", "files dns");
    __nss_configure_lookup("passwd", "files");
    __nss_configure_lookup("services", "files");
}
