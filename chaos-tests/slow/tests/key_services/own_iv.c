/* A PKCS#11 module that forwards to MODULE, but refuses the caller's AES-GCM IV. The variable IV selects how:
 *   overwrite  requires 12 zeros and replaces them, as AWS CloudHSM documents
 *   append     requires an empty IV and appends 16 bytes to the output, as Thales Luna documents for FIPS mode
 *   literal    requires 12 zeros and uses them, which is unsafe
 */
#include <dlfcn.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

typedef unsigned long word;
struct gcm { char *iv; word iv_bytes, iv_bits; char *aad; word aad_bytes, tag_bits; };
struct mechanism { word type; struct gcm *gcm; word size; };
struct functions {
    void *version_and_earlier[30];
    word (*encrypt_init)(word, struct mechanism *, word);
    word (*encrypt)(word, char *, word, char *, word *);
    void *later[37];
};
enum { GENERAL_ERROR = 5, MECHANISM_PARAM_INVALID = 0x71 };

static struct functions *inner, outer;
static char iv[16], zeros[12];

static int is(const char *mode) { return !strcmp(getenv("IV"), mode); }

static word start(word session, struct mechanism *given, word key) {
    struct gcm gcm = *given->gcm;
    struct mechanism own = { given->type, &gcm, sizeof gcm };
    if (is("append") ? gcm.iv_bytes != 0 : gcm.iv_bytes != 12 || memcmp(gcm.iv, zeros, 12)) return MECHANISM_PARAM_INVALID;
    if (is("append")) gcm.iv = iv, gcm.iv_bytes = 16, gcm.iv_bits = 128;
    if (!is("literal") && getentropy(gcm.iv, gcm.iv_bytes)) return GENERAL_ERROR;
    return inner->encrypt_init(session, &own, key);
}

static word finish(word session, char *input, word input_bytes, char *output, word *output_bytes) {
    word result = inner->encrypt(session, input, input_bytes, output, output_bytes);
    if (result || !is("append")) return result;
    if (output) memcpy(output + *output_bytes, iv, sizeof iv);
    *output_bytes += sizeof iv;
    return 0;
}

word C_GetFunctionList(struct functions **list) {
    word (*get)(struct functions **) = dlsym(dlopen(MODULE, RTLD_NOW), "C_GetFunctionList");
    word result = get(&inner);
    outer = *inner;
    outer.encrypt_init = start;
    outer.encrypt = finish;
    *list = &outer;
    return result;
}
