package pki

// Serial returns the serial number of the certificate in use, in decimal.
func (t *TLS) Serial() string { return t.identity().cert.Leaf.SerialNumber.String() }
