"""Sets CKA_SIGN of a token's only private key, which pkcs11-tool cannot do: set_can_sign.py MODULE PIN 0|1"""

import ctypes
import sys
from ctypes import byref, c_ulong

CKA_CLASS, CKA_SIGN, CKO_PRIVATE_KEY, CKU_USER, READ_WRITE = 0, 0x108, 3, 1, 6
module, pin = ctypes.CDLL(sys.argv[1]), sys.argv[2].encode()


def call(name, *arguments):
    result = getattr(module, name)(*(c_ulong(one) if isinstance(one, int) else one for one in arguments))
    assert result == 0, (name, result)


def attribute(kind, value):
    return (c_ulong * 3)(kind, ctypes.addressof(value), ctypes.sizeof(value))


slots, count, session, key = (c_ulong * 2)(), c_ulong(2), c_ulong(), c_ulong()
private, can_sign = c_ulong(CKO_PRIVATE_KEY), ctypes.c_ubyte(int(sys.argv[3]))
call("C_Initialize", None)
call("C_GetSlotList", 1, slots, byref(count))
call("C_OpenSession", slots[0], READ_WRITE, None, None, byref(session))
call("C_Login", session, CKU_USER, pin, len(pin))
call("C_FindObjectsInit", session, attribute(CKA_CLASS, private), 1)
call("C_FindObjects", session, byref(key), 1, byref(count))
call("C_FindObjectsFinal", session)
call("C_SetAttributeValue", session, key, attribute(CKA_SIGN, can_sign), 1)
call("C_Finalize", None)
