<!-- An agent that starts when Windows boots, for the service wrapper WinSW 2. Docs: docs/reference/platforms.md -->
<service>
  <id>serfmp</id>
  <name>serfmp</name>
  <description>Cluster membership, failure detection and events</description>
  <!-- BASE is the directory of this file. -->
  <executable>%BASE%\Scripts\serfmp.exe</executable>
  <arguments>agent -config-dir="%BASE%\etc" -runtime-dir="%BASE%\var\run" -state-dir="%BASE%\var\state"</arguments>
  <workingdirectory>%BASE%\var</workingdirectory>
  <!-- For handlers that call serfmp. -->
  <env name="PATH" value="%PATH%;%BASE%\Scripts"/>
  <!-- The agent and its handlers run as this account. Without the element, they have all rights. -->
  <serviceaccount>
    <domain>NT AUTHORITY</domain>
    <user>LocalService</user>
  </serviceaccount>
  <logpath>%BASE%\var</logpath>
  <log mode="roll"/>
  <onfailure action="restart" delay="1 sec"/>
  <!-- The agent gets Ctrl-C, and needs its other processes to leave the cluster. -->
  <stopparentprocessfirst>true</stopparentprocessfirst>
  <stoptimeout>30 sec</stoptimeout>
</service>
