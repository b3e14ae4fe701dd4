package connect

// CertificateFiles returns the paths of the certificates and authorities for the
// clusters. It returns none if the flags are wrong, which Dial reports.
func (f *Flags) CertificateFiles() []string {
	file, err := f.merged()
	if err != nil {
		return nil
	}
	return file.CertificateFiles()
}
